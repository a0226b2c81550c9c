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
// began. A leader may lack acknowledged writes of epochs with fewer recoveries, and may use their Copy.History again.
func (e Epoch) Recoveries() uint64 {
	const termBits = 40 // the lower bits are a term of Raft
	return uint64(e) >> termBits
}

// Position is a position in the log of a shard: the epoch in which the record was written, and its offset. Two copies
// that have a record at the same position have the same record there. The zero Position is the start of the log. A
// database whose log cannot store numbers as large as epochs may use Copy.History instead.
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
	// Generation grows with every change of Members or All.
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
	// true again within about that time: delay clients instead of failing them, and add this duration to every time-out
	// after which the storage reports a Failure. An operator can change it at any time.
	FailoverAfter func() time.Duration
	// Notify makes Cairn read the copy's Status soon. Call it when Failure, SetAside, Obstacle, Impairment, AtRisk or
	// Leader changes, and when a follower catches up, falls behind or stalls. It does not block.
	Notify func()

	// Every database needs the fields above. Each of the following matters only to a storage with the named feature.

	// Other modes of replication (see Description and Capable):

	// Async is set if the leader acknowledges a write alone, so that a failover may lose the latest writes. The package
	// comment lists the rules that this relaxes.
	Async bool
	// All is set if a write needs every voter instead of a majority, as in a group with witnesses. The voters are then
	// the shard's in-sync set, which may consist of the leader alone. Members does not list witnesses.
	//
	// Any voter may become the next leader without a comparison of positions. So never stop waiting for a voter
	// on your own: report it as Stalled, and Cairn repeats Lead or Confirm without it. Writes that are waiting then
	// need only the remaining voters. All may change with Generation, within an epoch. It requires the capability
	// InSync.
	All bool
	// Upstream is the address of a primary that Cairn does not manage. If it is set, the shard has no leader, and
	// Follow makes the copy replicate from that primary. Leader is then zero, and Epoch is below that of the first
	// leader. The copy must report the primary's records with an epoch of at most Held.History. It requires the
	// capability Upstream.
	Upstream string

	// Splits and merges (see Splitter):

	// Partition is the way in which the group assigns keys to shards. Unless it is Modulo, the shard owns each key for
	// which Span contains Partition.RoutingKey(key).
	Partition Partition
	Span      Span

	// Servers in other processes, and logs with a format of their own:

	// Slot is the index of the copy's lease in the lease file of an agent. In a Modulo group it equals ID.
	Slot    uint32
	History uint64 // numbers the leaders like Epoch, but usually in steps of one: for example, PostgreSQL's timeline
	// HandingOver reports that Leads has become false because of a hand-over, so that Yield is on its way, or has been
	// called. A watchdog should then not take the missing lease for a failure. It must still keep clients out.
	HandingOver func() bool

	// Stamps (see Stamper):

	// Stamp is set only with Lost. It is the stamp with which the new copy starts (see Stamper).
	Stamp Stamp
}

// Committed returns the highest offset that enough members have acknowledged. synced returns the offset up to which a
// voter, which may be the leader itself, has synced the leader's log.
func (c *Copy) Committed(synced func(Member) uint64) uint64 {
	if c.All {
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

	// Asynchronous groups (see Copy.Async):

	// Heard is the latest position that the copy knows its leader to have reached. Cairn uses it only to report lost
	// writes in an asynchronous group (see Copy.Async).
	Heard Position
	// RolledBack reports that the copy may lack records that it has once held, because its server has crashed and
	// Position describes an older file. Set it until the copy has reached a position that a leader had after the crash,
	// or has led. Only a volatile copy sets it (see Guarantees). If too few other copies remain, it may still lead.
	RolledBack bool

	// Databases that existed before their group:

	// CannotCreate is set with Missing if the shard's data exists elsewhere, so that this copy must not become its
	// first leader.
	CannotCreate bool
	// History is the highest Copy.History that the copy knows, or 0 if the database does not use it. A primary that was
	// running before its group was created reports its own history number minus one. Cairn adds one for the first
	// leader, so the primary keeps its number.
	History uint64

	// Only in the answer to Fence:

	// LeadDelay estimates how long the copy would need before it could serve, for example to apply its log. Among the
	// copies that have every acknowledged write, the quickest leads.
	LeadDelay time.Duration
	// Stamp is the stamp in the copy's data. Only a Stamper sets it.
	Stamp Stamp
}

// Status is the state of a copy, for placement and for operators.
type Status struct {
	ID    ID
	Held  Held
	Bytes int64
	// Followers is set on the leader: what each other member still lacks. Copies move, and leaders hand over, only to
	// members that have caught up.
	Followers []Follower
	// Failure is the reason why the copy has stopped leading or following, such as "disk full". The next successful
	// Fence, Follow or Lead clears it. Cairn ends the epoch of a failed leader, and calls Follow again on a failed
	// follower.
	Failure string
	// Guarantees are those that the copy keeps now, or would keep as the leader. cairn shard show prints them.
	Guarantees Guarantees

	// Every database needs the fields above. The following are optional.

	// For operators:

	// Warnings describe what an operator should know about the copy, such as a guarantee that does not hold. cairn
	// shard show prints them.
	Warnings []string
	// Obstacle is the reason why the copy could not take over now, or not follow a new leader, although it may have
	// caught up: for example, its server would not start again. Cairn hands over only if the new leader and a majority
	// of the copies have no obstacle. A failover ignores obstacles. Repeat the text in Warnings.
	Obstacle string
	// Impairment is the reason why a leader fails some requests that another copy could serve: for example, its disk is
	// full. Cairn then hands over as soon as another copy can take over. Until then, the leader continues, unlike after
	// a Failure. It also counts as an Obstacle. As a follower, report that Obstacle for as long as the cause lasts, so
	// that the copy does not get the role back.
	Impairment string
	// Damage describes data of this copy that is known to be corrupt. It counts as an Obstacle, and Cairn refuses to
	// rebuild an intact copy while the leader reports damage. Repeat the text in Warnings.
	Damage string
	// AtRisk reports that one of Warnings is about harm that the next failover would do. Like an Obstacle it raises an
	// alert, but it prevents nothing.
	AtRisk bool
	// SetAside describes the latest records that the copy has set aside (see Copy.Async), and where to find them. Cairn
	// records each new text as an event.
	SetAside string
	// Loss describes the latest thing that the shard has lost and the copy could not set aside, such as a replication
	// slot of a client. Cairn records each new text as an event.
	Loss string
	// Connection tells clients how to reach the shard's leader, for example as a URL. Cairn reads it from the leader,
	// and shows it to every viewer, so it must not contain a secret.
	Connection string
	// Database is the same as Description.Name, for a storage that is no Describer.
	Database string

	// For placement:

	// Requests counts the requests that the copy has served without a call of Copy.Leads. The count is cumulative, and
	// it does not matter when counting started.
	Requests uint64
	// CopyTime estimates how long it takes to build another copy. To balance the cluster, Cairn prefers to
	// move shards that are quick to copy. It also allows more time for moving a shard that is slow to copy.
	CopyTime time.Duration

	// For the features that their comments name:

	// Span is Copy.Span, or that of the Part from which Cut has created the copy. Only a Splitter sets it.
	Span Span
	// FollowersOutdated reports that the leader cannot observe its followers now, so Followers is their last known
	// state. Cairn then checks whether the other nodes can reach the database, as it does if no follower has caught up.
	FollowersOutdated bool
	// Reconciled is the latest epoch whose leader is known to have every acknowledged write of this copy. Only a Keeper
	// sets it. If a later leader was elected with a possible loss (see Copy.Async), Cairn calls SetAside before Drop.
	Reconciled Epoch
	// Archive is set if the copy archives its log, or has a repository for backups (see Archiver). Cairn keeps the
	// pointer, so the value must not change afterwards.
	Archive *Archive
	// Leader is the replica that leads according to this copy, or 0, and Term is its epoch. Only a database that elects
	// its own leaders sets them.
	Leader uint64
	Term   Epoch
	// UpstreamRunning reports that the primary in Copy.Upstream answers, or has not been asked yet. UpstreamShutDown
	// reports that the copy's log ends with the record of that primary's orderly shutdown, so the copy lacks none of
	// its writes. Cairn reads both, and Held, to decide about a promotion.
	UpstreamRunning, UpstreamShutDown bool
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
	// it. If Copy.All is set, Cairn then removes the copy from the voters. Call Copy.Notify when Stalled changes.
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
// lists the time limit of each call, and what Copy.Async relaxes.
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
	// If c.All is set, Cairn may cancel a waiting Lead, and repeat it at the same epoch with other voters. So keep
	// replicating after ctx ends. Put c.Members in force before serving, whatever was stored before a restart. A
	// cancelled call may arrive late, even after Drop: change nothing if ctx has already ended, or if the copy leads
	// at c.Epoch with a higher Generation.
	Lead(ctx context.Context, c Copy) error
	// Confirm makes the leader replicate to c.Members, and count their acknowledgements, from now on. It returns when
	// no write can be acknowledged by the previous voters alone any more, and c.Committed has reached everything that
	// was acknowledged before. If c.All is set, each voter may lead afterwards. A cancelled call may arrive late:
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

// Throttler is an optional interface of a Storage. It lets Cairn limit the rate of copying, and pause copying while it
// slows down the database's clients.
type Throttler interface {
	// Latency returns a high percentile of the duration of client requests on this node since the previous call, or 0
	// if there were none. Cairn calls it about once a second while shards are in use.
	Latency(ctx context.Context) (time.Duration, error)
	// LimitCopying limits the total rate at which this node sends and receives the existing data of new copies. 0
	// pauses copying. The limit does not apply to the replication of new writes.
	LimitCopying(ctx context.Context, bytesPerSecond int64) error
}

// Supervisor is an optional interface of a Storage that starts and stops a database server for each copy.
type Supervisor interface {
	// PrepareYield does the slow part of a hand-over, such as a checkpoint, while the copy still serves. It may take a
	// minute. If it fails, Yield is not called.
	PrepareYield(ctx context.Context, id ID, e Epoch, to Member) error
	// SetPaused tells the storage whether an operator has paused the shard. If so, the storage must not start or repair
	// the copy's server. Fencing still applies.
	SetPaused(ctx context.Context, id ID, paused bool) error
}
