package shard

import "time"

// Describer is an optional interface of a Storage that declares its name, and the groups that it can run. The flag
// --storage NAME takes its defaults from that declaration, and Cairn refuses a group whose guarantees the storage
// cannot keep. A storage that is no Describer is trusted with every group for which it has the capabilities (see
// Capable).
type Describer interface {
	// Describe must not block, and must always give the same answer.
	Describe() Description
}

// Description is what a storage declares about itself.
type Description struct {
	// Name is the kind of database in lower case, such as "postgres". Cairn ignores a description without a name.
	Name string
	// Acks lists the ways in which the storage can acknowledge a write. The first is the default of a new group. An
	// empty list stands for AcksMajority alone. Groups with witnesses also need the capability InSync. A Raft
	// leaves the list empty.
	Acks []Acks
	// SingleLearner is set by a Raft that allows only one learner at a time. Its groups cannot have observers.
	SingleLearner bool
	// FailoverAfter is the least default of the policy failover_after, for a database whose failover is costly. Only
	// the group's own policy can set a shorter wait. Zero leaves the default to the cluster.
	FailoverAfter time.Duration

	// Title is the name of the product, such as "PostgreSQL".
	Title string
	// Terms are used by cairn shard show and the console, which also gives each shard a summary if Terms.Leader is set.
	Terms Terms
}

// Terms are the words that the users of a database know, in lower case unless they are abbreviations.
type Terms struct {
	Leader   string `yaml:"leader"`   // such as "primary"
	Follower string `yaml:"follower"` // such as "standby"
	// Epoch and Offset name the parts of a Position, such as "timeline" and "LSN". Set both or neither.
	Epoch  string `yaml:"epoch,omitempty"`
	Offset string `yaml:"offset,omitempty"`
	// HexOffset is set if an offset is written as its two halves in hexadecimal, such as 0/16B3748.
	HexOffset bool `yaml:"hex_offset,omitempty"`
}

// Acks is the condition under which a leader acknowledges a write.
type Acks int

// The ways to acknowledge a write.
const (
	AcksMajority Acks = iota + 1 // when Copy.Committed has reached the write
	AcksAsync                    // when the leader has the write (see Mode.Async)
)

// Guarantees says how much of the contract a copy keeps, where the contract leaves a choice.
type Guarantees struct {
	Fencing Fencing
	// Volatile is set if positions describe memory, and the leader does not sync a write before it acknowledges it.
	// Only an asynchronous group allows that. After a crash, such a copy reports AsyncHeld.RolledBack.
	Volatile bool
}

// Fencing is the way in which a leader is kept from serving after its lease has ended. A higher level is stronger. The
// zero value means that the storage does not report a level.
type Fencing int

// The levels of fencing.
const (
	// FencingWatchdog means that the agent stops the server. So a former leader can continue to serve while its agent
	// is stopped. Cairn raises a warning for this level.
	FencingWatchdog Fencing = iota + 1
	// FencingModule means that a module inside the server reads the lease file before each request. So a former leader
	// stops serving, even if its agent is stopped.
	FencingModule
	// FencingBuiltIn means that the database calls Copy.Leads, or elects and fences its own leaders.
	FencingBuiltIn
)
