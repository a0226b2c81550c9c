package shard

import (
	"context"
	"time"
)

// Stamp is a counter that a copy keeps inside its data, and that grows while the copy is written. The node remembers
// the latest value. So if an older backup or snapshot replaces the data, Cairn knows that the copy lacks writes that it
// has acknowledged. A position cannot show that, because a follower may rightly discard the end of its log.
//
// The zero value means that the copy has no stamp yet.
type Stamp uint64

// stampSeries is the most by which two stamps of one copy differ. At one step per second, that takes 136 years.
const stampSeries = 1 << 32

// StartPatience is how long the members of a Raft with stamps wait for Start after the database has restarted. It
// covers the start of a node on the same machine. If that node is down, it prolongs the restart.
const StartPatience = 10 * time.Second

// Next returns the stamp that follows s. If s is zero, it derives the copy's first stamp from a random number, so that
// the data of one copy cannot pass for that of another.
func (s Stamp) Next(random uint64) Stamp {
	if s == 0 {
		return stampSeries + Stamp(random>>2)
	}
	return s + 1
}

// Includes reports whether data with the stamp s has all that its copy had at an earlier stamp.
func (s Stamp) Includes(earlier Stamp) bool { return earlier == 0 || s-earlier < stampSeries }

// Stamper is an optional interface of a Storage or a Raft. It keeps a copy whose data was rolled back from leading, and
// from counting in an election, until it has caught up with a leader. Agents offer it as the feature "stamp".
//
// Each copy stores a Stamp where a snapshot of its data includes it. The stamp changes only in AdvanceStamps, and
// remains if the copy discards records or receives a snapshot. A copy that replaces a lost one starts with Copy.Stamp.
// Any other new copy may start with 0, also after Cut and Switch. Fence returns the stamp in Candidacy.Stamp.
//
// The members of a Raft vote without asking Cairn, so the database compares the stamps itself:
//
//  1. After a restart, a member takes no part in its cluster until Start is called for it, or StartPatience has passed.
//     Status describes it meanwhile, without a condition.
//  2. If the member's stamp does not include RaftMember.Stamp, Start succeeds, but the member stops, and reports
//     RaftStatus.RolledBack. That outlasts a restart. The member keeps its log, which a recovery may choose.
//  3. Otherwise the member is active after Start, and whenever its term or its log has changed. It is never active
//     between a restart and Start, because new stamps would hide that its data is old.
type Stamper interface {
	// AdvanceStamps replaces the stamp of each active copy by the Next one, and returns the new stamps when they are
	// durable. A copy is active if its log has changed since its last stamp, or if Follow was called for it. The
	// result omits the other copies, and those that cannot be stamped now.
	//
	// Cairn calls it about once a second, and never concurrently. If a call lasts five seconds, Cairn takes the disk
	// for hung, and all copies of the storage count as Blocked and Busy, except for volatile leaders. A storage that
	// watches its disks itself should return an error before that. If ten calls in a row take over 200 ms, and ten
	// times as long as on a leader's node, the copy leaves that leader's in-sync set. Neither applies to a Raft.
	AdvanceStamps(ctx context.Context) (map[ID]Stamp, error)
}
