package linearizability

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Situation is something that must happen during a workload, because the workload would otherwise pass without having
// tested what it exists for.
type Situation string

// The situations.
const (
	Splitting     Situation = "a split"               // of a range in the workload's keyspace
	Merging       Situation = "a merge"               // of two such ranges
	Moving        Situation = "a move"                // of any range
	Transferring  Situation = "a leadership transfer" // of any range
	UnknownWrite  Situation = "an unknown outcome"    // of one of the workload's writes
	FailedRequest Situation = "a failed request"      // of the workload
	BrokenWatch   Situation = "a broken watch"        // of the workload
)

// Situations returns the situations for which a workload exists. They follow from what it declares about itself.
func (k Kind) Situations() []Situation {
	all := []Situation{Transferring, UnknownWrite}
	if k.ObservesCluster {
		all = []Situation{Moving, FailedRequest}
	}
	if k.SplitKey != nil {
		all = append(all, Splitting, Merging, Moving)
	}
	if k.UsesWatches {
		all = append(all, BrokenWatch)
	}
	return all
}

// A situation is hardly reached if at most one in hardlyOneIn runs of a workload has reached it. Fewer than enoughRuns
// runs cannot tell that from bad luck.
const (
	hardlyOneIn = 5
	enoughRuns  = 20
)

// Reach counts how many runs of each workload have reached its situations. Its keys name a workload and a situation.
type Reach map[string]struct{ Reached, Runs int }

// Count records one run of a workload.
func (r Reach) Count(k Kind, reached func(Situation) bool) {
	for _, s := range k.Situations() {
		key := fmt.Sprint(k.Name, " during ", s)
		count := r[key]
		count.Runs++
		if reached(s) {
			count.Reached++
		}
		r[key] = count
	}
}

// Add adds other counts to r.
func (r Reach) Add(other Reach) {
	for key, more := range other {
		count := r[key]
		count.Reached += more.Reached
		count.Runs += more.Runs
		r[key] = count
	}
}

// Check returns an error if a situation was hardly reached.
func (r Reach) Check() error {
	var rare []string
	for _, key := range slices.Sorted(maps.Keys(r)) {
		if count := r[key]; count.Runs >= enoughRuns && count.Reached*hardlyOneIn <= count.Runs {
			rare = append(rare, fmt.Sprintf("%s in %d of %d runs", key, count.Reached, count.Runs))
		}
	}
	if len(rare) > 0 {
		return fmt.Errorf("situations were hardly reached: %s", strings.Join(rare, "; "))
	}
	return nil
}
