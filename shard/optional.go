package shard

import "time"

// This file has the optional parts of Copy, Held and Status. Each belongs to one feature. A storage without that
// feature ignores the part in a Copy, and leaves it zero in Held and Status.

// Mode is the part of a Copy that selects another mode of replication. In the zero Mode, the shard has a leader, and a
// write needs a majority of the voters. Description and Capable declare the other modes that a storage supports.
type Mode struct {
	// Async is set if the leader acknowledges a write alone, so that a failover may lose the latest writes. The package
	// comment lists the rules that this relaxes.
	Async bool
	// All is set if a write needs every voter instead of a majority, as in a group with witnesses. The voters are then
	// the shard's in-sync set, which may consist of the leader alone. Copy.Members does not list witnesses.
	//
	// Any voter may become the next leader without a comparison of positions. So never stop waiting for a voter on your
	// own: report it as Stalled, and Cairn repeats Lead or Confirm without it. Writes that are waiting then need only
	// the remaining voters. All may change with Copy.Generation, within an epoch. It requires the capability InSync.
	All bool
	// Upstream is the address of a primary that Cairn does not manage. If it is set, the shard has no leader, and
	// Follow makes the copy replicate from that primary. Copy.Leader is then zero, and Copy.Epoch is below that of the
	// first leader. The copy must report the primary's records with an epoch of at most Origin.History. It requires the
	// capability Upstream.
	Upstream string
}

// Keys is the part of a Copy that tells a Splitter which keys the shard owns.
type Keys struct {
	// Partition is the way in which the group assigns keys to shards. Unless it is Modulo, the shard owns each key for
	// which Span contains Partition.RoutingKey(key).
	Partition Partition
	Span      Span
}

// ServerInfo is the part of a Copy for a server that runs in another process, or that defines the format of its log.
type ServerInfo struct {
	// Slot is the index of the copy's lease in the lease file of an agent. In a Modulo group it equals Copy.ID.
	Slot uint32
	// History numbers the leaders like Copy.Epoch, but usually in steps of one. PostgreSQL's timeline is an example.
	History uint64
	// HandingOver reports that Copy.Leads has become false because of a hand-over, so that Yield is on its way, or has
	// been called. A watchdog should then not take the missing lease for a failure. It must still keep clients out.
	HandingOver func() bool
}

// AsyncHeld is the part of Held that describes what a copy of an asynchronous group may lack (see Mode.Async).
type AsyncHeld struct {
	// Heard is the latest position that the copy knows its leader to have reached. Cairn uses it only to report lost
	// writes.
	Heard Position
	// RolledBack reports that the copy may lack records that it has once held, because its server has crashed and
	// Held.Position describes an older file. Set it until the copy has reached a position that a leader had after the
	// crash, or has led. Only a volatile copy sets it (see Guarantees). If too few other copies remain, it may still
	// lead.
	RolledBack bool
}

// Origin is the part of Held for a database that may have existed before its group.
type Origin struct {
	// CannotCreate is set with Held.Missing if the shard's data exists elsewhere, so that this copy must not become its
	// first leader.
	CannotCreate bool
	// History is the highest ServerInfo.History that the copy knows, or 0 if the database does not use it. A primary
	// that was running before its group was created reports its own history number minus one. Cairn adds one for the
	// first leader, so the primary keeps its number.
	History uint64
}

// Candidacy is the part of Held that tells how fit a copy is to lead. Cairn reads it only from the answer to Fence.
type Candidacy struct {
	// LeadDelay estimates how long the copy would need before it could serve, for example to apply its log. Among the
	// equally fit copies that have every acknowledged write, the quickest leads.
	LeadDelay time.Duration
	// Stamp is the stamp in the copy's data. Only a Stamper sets it.
	Stamp Stamp
}

// Usage is the part of a Status that tells what a copy costs, so that Cairn can place it.
type Usage struct {
	// Requests counts the requests that the copy has served without a call of Copy.Leads. The count is cumulative, and
	// it does not matter when counting started.
	Requests uint64
	// CopyTime estimates how long it takes to build another copy. To balance the cluster, Cairn prefers to
	// move shards that are quick to copy. It also allows more time for moving a shard that is slow to copy.
	CopyTime time.Duration
	// Needs is the space, in bytes, that another copy of the shard would take from each pool (see Vitals.Pools). Cairn
	// reads it from the leader. If it is nil, a copy needs Status.Bytes for UseData.
	Needs map[Use]int64
}

// Divergence is the part of a Status that describes what a copy has held, and a later leader may lack. That happens in
// an asynchronous group, and after a recovery.
type Divergence struct {
	// SetAside describes the latest records that the copy has set aside (see Mode.Async), and where to find them. Cairn
	// records each new text as an event.
	SetAside string
	// Loss describes the latest thing that the shard has lost and the copy could not set aside, such as a replication
	// slot of a client. Cairn records each new text as an event.
	Loss string
	// Reconciled is the latest epoch whose leader is known to have every acknowledged write of this copy. Only a Keeper
	// sets it. If a later leader was elected with a possible loss (see Mode.Async), Cairn calls Keeper.SetAside before
	// Drop.
	Reconciled Epoch
}

// UpstreamStatus is the part of a Status that describes the primary in Mode.Upstream. Cairn reads it, and Held, to
// decide about a promotion.
type UpstreamStatus struct {
	// Running reports that the primary answers, or has not been asked yet.
	Running bool
	// ShutDown reports that the copy's log ends with the record of the primary's orderly shutdown, so the copy lacks
	// none of its writes.
	ShutDown bool
}
