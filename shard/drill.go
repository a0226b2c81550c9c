package shard

import "context"

// Driller is an optional interface of a Storage that takes part in "cairn drill". Agents offer it as the feature
// "drill". A drill writes numbered rows while the leader changes, and then looks for them on the leader and in a
// restored backup. Cairn compares the rows and measures the pauses. The storage only writes, reads and restores.
//
// The rows go to a scratch area, which is replicated and archived like the data of clients, but is separate from it.
type Driller interface {
	// Drill takes one step on the local copy. Calls may be concurrent, must not delay the other calls of the storage,
	// and must return promptly when ctx ends. After an error, Cairn repeats any step but DrillWrite.
	Drill(ctx context.Context, call DrillCall) (DrillAnswer, error)
}

// DrillStep is a step of a drill. The steps from DrillBegin to DrillEnd must fail on a copy that does not serve.
type DrillStep int

// The steps, in their order.
const (
	// DrillCheck changes nothing. It sets Refusal if the copy is known to be unable to take the step DrillRestore,
	// and it sets Loss.
	DrillCheck DrillStep = iota + 1
	// DrillBegin creates an empty scratch area, and removes that of any earlier drill. It sets Refusal if it would have
	// to touch the data of clients.
	DrillBegin
	// DrillWrite adds Row to the scratch area, with the privileges, the fencing and the durability of a client's write.
	// If it returns no error, the row counts as acknowledged.
	DrillWrite
	// DrillRead sets Rows and Target. It fails if the scratch area of this drill no longer exists.
	DrillRead
	// DrillEnd removes the scratch area, if there is one.
	DrillEnd
	// DrillRestore restores the last backup beside the copy, replays the archive up to Target, checks the restored data
	// for damage, reads the scratch area, and deletes the restored data. That data must serve no client, and must not
	// write to the archive.
	//
	// The first call for an ID starts the work in the background, and each call reports its state within a second. The
	// storage abandons the work if Cairn has not asked for a minute, or if a Replacement needs the copy.
	DrillRestore
	// DrillCancel abandons the work of DrillRestore. The deletion may continue in the background.
	DrillCancel
)

// NoLog is the Target of a storage whose backups are snapshots without an archived log. The last backup then precedes
// the rows, so Cairn does not look for them. Instead, DrillRestore must load that backup, and must set Failure unless
// the result has all that the storage recorded when it took the backup.
const NoLog = "no log"

// DrillCall asks the local copy for one step.
type DrillCall struct {
	ID     uint64 // identifies the drill; it is random
	Shard  ID
	Step   DrillStep
	Row    uint64 // for DrillWrite; the rows of a drill count from 1, and stay below 100,000
	Target string // for DrillRestore: the Target that DrillRead has returned
}

// DrillAnswer is the result of a step. No text may contain a secret.
type DrillAnswer struct {
	Rows   []uint64 // all rows of the scratch area, in any order
	Target string   // a point in the log after those rows, in a form that the storage chooses
	// Refusal says why the step cannot be tried, such as a lack of space. It is no evidence against the backups.
	Refusal string
	// Loss names the data that a hand-over would discard because it is not replicated, or is empty if there is none.
	Loss string

	// The remaining fields belong to DrillRestore.

	Done     bool   // the work has ended; unless Refusal or Failure is set, Backup and Rows are
	Activity string // what unfinished work is doing, such as "replaying WAL"
	Backup   string // names the restored backup for operators
	Failure  string // why the backup or the archive could not be restored
	// Unverified says why the restored data could not be checked for damage. The drill then neither passes nor fails.
	Unverified string
}
