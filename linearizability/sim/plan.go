package sim

import (
	"cmp"
	"time"
)

// PlanVersion is the version of Plan's JSON encoding. Files of other versions are rejected, since they would run
// differently.
const PlanVersion = 1

// Plan determines a run. Draw creates one from a seed. A failing plan is shrunk, and kept as a file that a test
// replays. Random choices during the run come from Seed, with one stream of random numbers per purpose, so that
// removing a fault changes little else.
type Plan struct {
	Version  int
	Seed     uint64
	Nodes    int           // number of nodes; the first three hold the initial replicas
	Ranges   int           // number of initial ranges for clients, each in its own keyspace
	Clients  int           // number of clients per range
	Length   time.Duration // duration of the phase with faults, in simulated time
	Ops      int           // maximum number of client operations
	Think    time.Duration // mean pause of a client between operations
	Pebble   bool          // use Pebble on an in-memory file system instead of an ordered map
	Workload []string      // workload of each range

	// HibernateAfter is the idle time after which a replica hibernates; 0 means the product's default.
	HibernateAfter time.Duration `json:"ColdAfter"`

	// FailoverAfter is how long ranges wait for a silent leader.
	FailoverAfter time.Duration `json:",omitempty"`

	// SingleReplica starts the clients' ranges with one replica, as in a new cluster. A range grows to three replicas
	// when a fault moves it.
	SingleReplica bool `json:"Alone,omitempty"`

	LogKeep int // entries kept in a log; a small number makes snapshots frequent

	// SegmentBytes is the size of a log segment; small segments are recycled often. The default is 8192.
	SegmentBytes int `json:",omitempty"`

	Network NetworkPlan
	Disk    DiskPlan
	Clock   []ClockPlan // per node
	Faults  []Fault     // sorted by At
}

// NetworkPlan is the behavior of links without faults.
type NetworkPlan struct {
	Delay  time.Duration // minimum, one way
	Jitter time.Duration // mean of an additional exponential delay
	// These rates are per million frames. Only Raft and support frames are lost, duplicated and reordered: the other
	// classes use streams.
	Loss, Duplicate, Reorder int
}

// DiskPlan is the duration of disk operations.
type DiskPlan struct {
	Sync   time.Duration // minimum
	Jitter time.Duration // mean of an additional exponential delay
	Apply  time.Duration // mean time from commit to apply
}

// ClockPlan is the error of a node's clock.
type ClockPlan struct {
	Offset time.Duration
	Drift  int // parts per million; positive if it is fast
}

// FaultKind is the name of a kind of fault. Faults lists them.
type FaultKind string

// Fault starts at At and ends after For. If For is 0, it is momentary or lasts until all faults are healed.
type Fault struct {
	Kind  FaultKind
	At    time.Duration
	For   time.Duration
	Node  int   // index of the target node, or Leader
	Peers []int // other end of a link, or further targets
	Range int   // index of the target range
	// Amount depends on the kind: percent of unsynced data lost, milliseconds, frames per million, or random bits.
	Amount int64
}

// Leader is a special value of Fault.Node. It selects the node that leads Fault.Range when the fault starts.
const Leader = -1

func (p *Plan) segmentBytes() int { return cmp.Or(p.SegmentBytes, 8192) }
