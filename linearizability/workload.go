package linearizability

import (
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
)

// Workload generates the requests of all clients of a run in one keyspace. It is a stepped state machine: a driver asks
// for a client's next request, executes it and reports the outcome. It starts no goroutines, does not block, and takes
// random numbers only from the given source, so a run can be replayed. It is not safe for concurrent use.
type Workload interface {
	// Setup returns requests that are executed in order before the clients start. Each must succeed.
	Setup() []proto.Message
	// Next returns the next request of a client, or nil if it has none for now. A client has one request at a time.
	Next(client int, r *base.Rand) proto.Message
	// Ended reports the outcome of a request.
	Ended(op *Op)
	// Final returns the reads of the final phase, after faults have healed and clients have stopped. Each must succeed.
	Final() []proto.Message
	// Checkers returns the checks for the history of this workload's keyspace, including Setup and Final.
	Checkers() []Checker
}

// Kind describes a workload. New creates an instance for a run. All of its keys start with prefix, so that several
// instances can share a keyspace. size suggests the number of keys; 0 means the default.
type Kind struct {
	Name string
	// About describes the workload, and the violations that it can find, in one line.
	About string
	New   func(prefix string, size int) Workload
	// SplitKey adjusts a proposed split key, so that the split does not separate keys that the workload's checkers need
	// in one range. It is nil if the workload needs a keyspace with a single range.
	SplitKey func(key []byte) []byte
	// ObservesCluster marks a workload that only reads the state of nodes and ranges, with ListNodes, ListRanges and
	// Ask.
	ObservesCluster bool
	// UsesWatches marks a workload with watches (historypb). UsesLeases marks a workload with client leases. Leases
	// require a history with a clock.
	UsesWatches, UsesLeases bool
}
