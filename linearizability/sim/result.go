package sim

import (
	"time"

	"github.com/cairndb/cairn/linearizability"
)

// Result is the result of a run.
type Result struct {
	Plan *Plan
	// Hash covers all events in order. Runs of the same plan have the same hash.
	Hash      uint64
	Simulated time.Duration
	Events    int64 // simulation steps
	// Client operations, by outcome.
	OK, Failed, Unknown int
	// Fired counts the faults that took effect, by kind. Cutting the links of a stopped node, for example, has no
	// effect.
	Fired map[FaultKind]int
	// Seen counts situations that runs should reach, such as elections, snapshots and log truncations.
	Seen map[string]int
	// The first violations; empty if the run passed.
	Violations []linearizability.Violation
}

// Passed reports whether there were no violations.
func (r *Result) Passed() bool { return len(r.Violations) == 0 }
