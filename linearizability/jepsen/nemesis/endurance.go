package nemesis

import (
	"context"
	"slices"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

const (
	// Survivors is the number of nodes that are never restarted, because a restart would hide their leaks. They are the
	// nodes with the lowest indexes.
	Survivors = 2
)

// ForEndurance adapts the requested nemeses to an endurance run. It keeps a selection of those that restart no
// node, replaces others by variants that spare the survivors, and drops the rest. The variants run no appClient,
// because during a long run on a shared machine some call would time out by chance.
func ForEndurance(asked []Nemesis) (out []Nemesis) {
	nonSurvivor := func(_ context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
		return []int{Survivors + int(r.Int63n(int64(c.Len()-Survivors)))}, nil
	}
	variants := map[string]BeginFunc{
		"kill-one": kill(nonSurvivor), "stop-one": stop(nonSurvivor), "replace-one": replace(nonSurvivor),
		"join-one": joinOne, "decommission-one": decommission("decommission-one", nonSurvivor),
	}
	harmless := []string{
		"pause-one", "pause-leader", "isolate-leader", "halves", "deaf-one", "clients-unanswered",
		"clock-step", "disk-slow", "moves", "kill-agent",
	}
	for _, n := range asked {
		if begin, ok := variants[n.Name]; ok {
			n.Begin = begin
		} else if !slices.Contains(harmless, n.Name) {
			continue
		}
		out = append(out, n)
	}
	return out
}
