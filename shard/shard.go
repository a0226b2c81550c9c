package shard

import (
	"cmp"
	"context"
	"time"

	"go.etcd.io/raft/v3/quorum"
)

// ID is the number of a shard in its group, from 0. In a partitioned group an ID is never reused, and its Span never
// changes: a split ends one shard, and creates two with new IDs.
type ID uint32

// Epoch numbers the leaders of a shard. Each epoch has one leader, and a later leader has a higher epoch.
type Epoch uint64

// Recoveries returns how often the shard had been recovered (cairn recover or cairn shard recover) when the epoch
// began. A leader may lack acknowledged writes of epochs with fewer recoveries, and may use their ServerInfo.History
// again.
func (e Epoch) Recoveries() uint64 {
	const termBits = 40 // the lower bits are a term of Raft
	return uint64(e) >> termBits
}

// Position is a position in the log of a shard: the epoch in which the record was written, and its offset. Two copies
// that have a record at the same position have the same record there. The zero Position is the start of the log. A
// database whose log cannot store numbers as large as epochs may use ServerInfo.History instead.
type Position struct {
	Epoch  Epoch
	Offset uint64
}

// Compare returns -1, 0 or +1 as p is before, at or after q. It compares the epochs first.
func (p Position) Compare(q Position) int {
	return cmp.Or(cmp.Compare(p.Epoch, q.Epoch), cmp.Compare(p.Offset, q.Offset))
}

// Member is a copy of a shard, as the others see it.
type Member struct {
	Replica  uint64 // identifies the copy; a shard never uses a number twice
	Node     uint64
	Endpoint string // where the database listens on that node
	Voter    bool   // the copy's acknowledgements count (see Copy.Committed)
	// Joining and Leaving mark the voters that a membership change adds and removes. As in Raft's joint consensus, a
	// write then needs a majority of the old voters (not Joining) and a majority of the new voters (not Leaving).
	Joining, Leaving bool
	// Observer marks a copy that is not meant to become a voter. Nothing waits for an observer, so bound the log that
	// is kept for it.
	Observer bool
}

// Copy tells the local copy of a shard what to do. The database may keep it until a later call passes a newer Copy.
type Copy struct {
	Group string
	// GroupID is higher if the group is created again under the same name, and differs in another cluster. Nodes that
	// missed the drop still run its old copies for a while, possibly with the same shard, epoch and replica numbers. So
	// send GroupID with the messages between copies, and ignore those of another group: else an old copy can
	// acknowledge a write.
	GroupID uint64
	ID      ID
	Replica uint64 // Member.Replica of the local copy
	Epoch   Epoch
	Leader  Member
	// Members lists all copies, including the local one. A member's Endpoint is empty until this node has learned it.
	// Leader.Endpoint is always set.
	Members []Member
	// Generation grows with every change of Members or Mode.All.
	Generation uint64
	// Lost reports that this node had a copy whose data has disappeared. The new copy therefore lacks writes that the
	// old copy acknowledged. Lost is set only in the Follow that creates the new copy, so store it durably.
	//
	// Fence must then fail until the copy has learned a leader's position. After that, Fence returns that position,
	// with Whole unset until the copy has reached it. A Fence that fails for this reason may accept its epoch, but does
	// not have to, because Cairn does not count the copy as fenced.
	Lost bool
	// Leads reports whether the copy may serve clients at Epoch now. It reads a clock and sends no message. Check it
	// before each write, and before and after each read. Cairn counts the calls to measure the shard's load. Leads
	// returns false until Lead has returned, and on a follower.
	Leads func() bool
	// HasLease is like Leads, but does not count as a request. Use it after a read, and for watchdogs and health
	// checks.
	HasLease func() bool
	// FailoverAfter returns how long the other nodes wait for a silent leader. So if Leads becomes false, it may become
	// true again within about that time: delay clients instead of failing them, and add this duration to the time after
	// which the storage reports a missing lease as Down. An operator can change it at any time.
	FailoverAfter func() time.Duration
	// Notify makes Cairn read the copy's Status soon. Call it when Conditions or Divergence.SetAside changes,
	// and when a follower catches up, falls behind or stalls. It does not block.
	Notify func()

	// Every database needs the fields above. Each of the following matters only to a storage with the named feature.

	Mode   Mode       // asynchronous groups, witnesses, and primaries that Cairn does not manage
	Keys   Keys       // splits and merges
	Server ServerInfo // servers in other processes
	Stamp  Stamp      // stamps: the one with which a lost copy starts again; set only with Lost (see Stamper)
}

// Committed returns the highest offset that enough members have acknowledged. synced returns the offset up to which a
// voter, which may be the leader itself, has synced the leader's log.
func (c *Copy) Committed(synced func(Member) uint64) uint64 {
	if c.Mode.All {
		return c.syncedByAll(synced)
	}
	var voters quorum.JointConfig
	voters[0], voters[1] = quorum.MajorityConfig{}, quorum.MajorityConfig{}
	offsets := ackedOffsets{}
	joint := false
	for _, m := range c.Members {
		if !m.Voter {
			continue
		}
		offsets[m.Replica] = synced(m)
		joint = joint || m.Joining || m.Leaving
		if !m.Leaving {
			voters[0][m.Replica] = struct{}{}
		}
		if !m.Joining {
			voters[1][m.Replica] = struct{}{}
		}
	}
	if !joint {
		voters[1] = nil
	}
	return uint64(voters.CommittedIndex(offsets))
}

// syncedByAll returns the lowest offset of any voter, or 0 if there is no voter.
func (c *Copy) syncedByAll(synced func(Member) uint64) (lowest uint64) {
	first := true
	for _, m := range c.Members {
		if !m.Voter {
			continue
		}
		if offset := synced(m); first || offset < lowest {
			lowest, first = offset, false
		}
	}
	return lowest
}

type ackedOffsets map[uint64]uint64

// AckedIndex implements quorum.AckedIndexer.
func (a ackedOffsets) AckedIndex(replica uint64) (quorum.Index, bool) {
	at, ok := a[replica]
	return quorum.Index(at), ok
}

// Held describes how much of the shard's log a copy holds.
type Held struct {
	// Position is the last synced record, and Whole reports that the copy has everything up to it. A new copy that
	// replays the log from its start is whole all the time, unless it is lost (see Copy.Lost). A copy that receives a
	// snapshot returns the position that its source had when copying started, without Whole. Cairn compares positions
	// by epoch, then by offset.
	//
	// In a partitioned group, a new copy that receives a snapshot returns the zero Position instead, unless it is lost.
	// It may already be a voter, and its source's position could keep the only whole copy from leading.
	Position Position
	Whole    bool
	// Missing reports that the node has no copy, although it may have stored an accepted epoch. The storage need not
	// remember whether the node ever had a copy, because Cairn knows that.
	Missing bool

	// Every database needs the fields above. The following are optional.

	Async     AsyncHeld // asynchronous groups
	Origin    Origin    // databases that existed before their group
	Candidacy Candidacy // the choice among the copies that could lead
}

// Status is the state of a copy, for placement and for operators.
type Status struct {
	ID    ID
	Held  Held
	Bytes int64
	// Followers is set on the leader: what each other member still lacks. Copies move, and leaders hand over, only to
	// members that have caught up.
	Followers []Follower
	// Conditions describe what is wrong with this copy, and what an operator should know about it. Call Copy.Notify
	// whenever the kind or the effect of one changes: Cairn reads the status of an idle copy only rarely.
	//
	// Cairn ends the epoch of a leader that is Down, and calls Follow again on such a follower. A successful Fence or
	// Lead ends that effect. So does Follow, unless the server is known not to work yet. A leader that is Degraded
	// hands over as soon as another copy can take over, and continues until then. Afterwards, report the cause as Unfit
	// for as long as it lasts, so that the copy does not get the role back. Cairn hands over only if the new leader and
	// a majority of the copies are fit.
	//
	// Report a leader as Blocked as soon as its clients suffer, and keep leading. Cairn waits for Copy.FailoverAfter,
	// or longer if the condition is Busy or makes progress. It then ends the epoch only if another copy passes Check.
	//
	// A failover prefers the copy with the mildest effect among those that are safe, and waits briefly for a better
	// one. So a follower must not report a fault merely because its leader is blocked or gone.
	Conditions Conditions
	// Guarantees are those that the copy keeps now, or would keep as the leader. cairn shard show prints them.
	Guarantees Guarantees

	// Every database needs the fields above. The following are optional.

	Usage      Usage          // balancing
	Divergence Divergence     // asynchronous groups and recoveries
	Upstream   UpstreamStatus // primaries that Cairn does not manage

	// Accepted is the highest epoch that the copy has accepted. After the loss of all of Cairn's stores, it tells Cairn
	// which copies are current, and which epochs have been used.
	Accepted Epoch
	// Lineage is the ID of the Lineage to which the copy has switched, or 0. Only a Replacer sets it. After that loss,
	// it keeps Cairn from returning to the data that a restore or an upgrade has replaced.
	Lineage uint64
	// Span is Keys.Span, or that of the Part from which Cut has created the copy. Only a Splitter sets it.
	Span Span
	// Archive is set if the copy archives its log, or has a repository for backups (see Archiver). Cairn keeps the
	// pointer, so the value must not change afterwards.
	Archive *Archive
	// Connection tells clients how to reach the shard's leader, for example as a URL. Cairn reads it from the leader,
	// and shows it to every viewer, so it must not contain a secret.
	Connection string
	// Owns describes the keys of the shard in a few words, such as "slots 0-1365", if the database assigns keys to the
	// shards itself. Cairn only displays the text.
	Owns string
	// FollowersOutdated reports that the leader cannot observe its followers now, so Followers is their last known
	// state. Cairn then checks whether the other nodes can reach the database, as it does if no follower has caught up.
	FollowersOutdated bool
}

// Follower is a copy as its leader sees it.
type Follower struct {
	Replica uint64
	// CaughtUp reports that the copy acknowledges new records as fast as they come. Do not require the end of the log,
	// which a follower may never reach under load: the busiest shards could then neither move nor split.
	CaughtUp  bool
	BytesLeft int64
	// BytesUnapplied is the data that the copy has synced, but has not applied yet. Optional.
	BytesUnapplied int64
	// Stalled reports that the copy has acknowledged nothing for StallTimeout while a write, Lead or Confirm waits for
	// it. If Mode.All is set, Cairn then removes the copy from the voters. Call Copy.Notify when Stalled changes.
	// Report it also for a voter that has never connected.
	Stalled bool
}

// StallTimeout is the time after which a leader reports a follower as Stalled.
const StallTimeout = 500 * time.Millisecond

// Storage is implemented by the database, on every node that holds copies.
//
// Cairn may call the methods concurrently, for one shard too, and may repeat any call. A context ends when the call has
// become pointless, so background work must not use it. A call with a lower epoch than the copy has accepted must fail
// and change nothing. After a restart, a copy neither leads nor follows until Cairn calls it again. The package comment
// lists the time limit of each call, and what Mode.Async relaxes.
//
// A new shard gets Fence, then Lead on one node and Follow on the others. So does a failover, at a higher epoch. A
// planned hand-over starts with Yield. To move a copy, Cairn adds a member without a vote (Follow there, Confirm on the
// leader), waits until the leader's Status reports it as caught up, changes the voters (Confirm, twice), and drops the
// old copy.
type Storage interface {
	// Fence makes the copy refuse all epochs below e, also after a restart, and returns what it holds then. It stops
	// leading or following at those epochs, and acknowledges none of their records any more. If there is no copy, Fence
	// stores only the epoch, and reports Missing.
	Fence(ctx context.Context, id ID, e Epoch) (Held, error)
	// Follow makes the copy follow c.Leader at c.Epoch, which implies Fence. It creates the copy if there is none. The
	// copy discards records that the leader does not have, or copies the data again. Follow returns when the epoch is
	// accepted; the rest happens in the background. It may precede the leader's Lead.
	//
	// To refuse a copy, return an error with the reason. If a new copy fails repeatedly, Cairn chooses another node,
	// and cairn shard why shows the reason.
	Follow(ctx context.Context, c Copy) error
	// Lead opens the copy for clients at c.Epoch, which implies Fence. The first leader of a shard creates its copy.
	// Lead writes a record of that epoch, and waits until c.Committed reaches that record, which also commits all
	// earlier ones. The leader replicates to all members, also those without a vote. Lead is repeated at the same epoch
	// if Yield fails.
	//
	// If c.Mode.All is set, Cairn may cancel a waiting Lead, and repeat it at the same epoch with other voters. So keep
	// replicating after ctx ends. Put c.Members in force before serving, whatever was stored before a restart. A
	// cancelled call may arrive late, even after Drop: change nothing if ctx has already ended, or if the copy leads
	// at c.Epoch with a higher Generation.
	Lead(ctx context.Context, c Copy) error
	// Confirm makes the leader replicate to c.Members, and count their acknowledgements, from now on. It returns when
	// no write can be acknowledged by the previous voters alone any more, and c.Committed has reached everything that
	// was acknowledged before. If c.Mode.All is set, each voter may lead afterwards. A cancelled call may arrive late:
	// change nothing if ctx has already ended, or if c.Generation is lower than the present one.
	Confirm(ctx context.Context, c Copy) error
	// Yield stops serving clients, waits until the copy of `to` holds everything, and returns the position at which
	// both logs then end. If the wait fails, the copy must stay stopped. A cancelled call may arrive after the next
	// Lead: if ctx has already ended, change nothing. Before a Cut, `to` may be the leader itself.
	Yield(ctx context.Context, id ID, e Epoch, to Member) (Position, error)
	// Drop deletes the copy, if there is one, and its accepted epoch: a group that is created again starts with low
	// epochs. Cairn calls it only when the shard's members do not include the copy any more.
	//
	// Cairn also drops a copy that was only fenced, and never led or followed. If the node has data from before the
	// group was created, and the storage wants to keep that data, it must recognize this case itself.
	Drop(ctx context.Context, id ID) error
	// Status returns the state of the given copies, or of all. It leaves out a copy that does not exist, or reports it
	// as Missing.
	Status(ctx context.Context, ids ...ID) ([]Status, error)
}

// Throttler is an optional interface of a Storage. It lets Cairn limit copying to the policy snapshot_rate, and lower
// the rate while Vitals.Traffic shows that the database's clients suffer.
type Throttler interface {
	// LimitCopying limits the rate at which this node transfers the existing data of new copies. Pace your transfers at
	// one end, and use only the rate of that end: each rate already respects the node at the other end. The rates may
	// change every second, and apply to the transfers that are running, but not to the replication of new writes.
	//
	// Exceed the limit rather than let a transfer fail. Keep lowering Follower.BytesLeft meanwhile, or Cairn takes a
	// slow transfer for one that has stalled.
	LimitCopying(ctx context.Context, rates CopyRates) error
}

// CopyRates are the limits for all transfers of a node together, in bytes per second. Both are above 0.
type CopyRates struct {
	Send    int64 // for a storage that paces the source of a transfer
	Receive int64 // for a storage that paces the new copy; it is lower while several nodes share a source
}

// Supervisor is an optional interface of a Storage that starts and stops a database server for each copy.
type Supervisor interface {
	// PrepareYield does the slow part of a hand-over, such as a checkpoint, while the copy still serves. It may take a
	// minute, and longer while a Condition shows its progress. If it fails, Yield is not called.
	PrepareYield(ctx context.Context, id ID, e Epoch, to Member) error
	// SetPaused tells the storage whether an operator has paused the shard. If so, the storage must not start or repair
	// the copy's server. Fencing still applies.
	SetPaused(ctx context.Context, id ID, paused bool) error
}
