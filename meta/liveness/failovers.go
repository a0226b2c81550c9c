package liveness

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// The nodes that elect new leaders report each failover with their heartbeats. So the history of a node survives both
// its own restart and a change of the leader of `sys`, which the same fault often causes.

// failovers returns, by node, the recent times at which it lost its leaders, the latest first.
func (t *Table) failovers(now base.Instant) map[uint64][]*metapb.Failover {
	var all []*metapb.Failover
	for _, n := range t.nodes {
		for _, f := range n.heartbeat.GetFailovers() {
			f = proto.CloneOf(f)
			f.AgeMicros += now.Sub(n.heardAt).Microseconds()
			if age(f) < FailoverMemory {
				all = append(all, f)
			}
		}
	}
	slices.SortFunc(all, func(a, b *metapb.Failover) int {
		return cmp.Or(cmp.Compare(a.AgeMicros, b.AgeMicros), cmp.Compare(a.Evidence, b.Evidence))
	})
	byNode := make(map[uint64][]*metapb.Failover)
	for _, f := range all {
		if later := byNode[f.NodeId]; len(later) == 0 || age(f)-age(later[len(later)-1]) >= SameFailover {
			byNode[f.NodeId] = append(later, f)
		}
	}
	return byNode
}

func age(f *metapb.Failover) time.Duration { return time.Duration(f.AgeMicros) * time.Microsecond }

// IsUnsteady reports whether a node has lost its leaderships in a failover so recently that no leadership should be
// moved back to it yet. The wait doubles with each recent failover, like the damping of flapping routes in BGP (RFC
// 2439). h may be nil.
func IsUnsteady(h *metapb.NodeHealth) bool {
	all := h.GetFailovers()
	return len(all) > 0 && age(all[0]) < steadyAfter<<min(len(all)-1, steadyDoublings)
}

// FrequentFailovers returns a problem and its remedy if a node has had so many failovers that an operator should act.
// Otherwise both results are empty. The caller puts the node's name in front of the problem. h may be nil.
func FrequentFailovers(h *metapb.NodeHealth) (problem, remedy string) {
	all := h.GetFailovers()
	if len(all) < frequentFailovers {
		return "", ""
	}
	problem = fmt.Sprintf("has lost its leaders %d times in %.0f minutes; the last time, %s",
		len(all), FailoverMemory.Minutes(), all[0].Evidence)
	if all[0].Crashed {
		return problem, "find out in its log why its process ends"
	}
	return problem, "check its CPU, disk and network. To wait longer for it: cairn policy set failover_after=TIME"
}
