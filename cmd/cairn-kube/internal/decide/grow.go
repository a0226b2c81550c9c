package decide

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
)

// Copies is the number of copies in a group's policy.
type Copies struct {
	Present int // 0: the group does not exist
	Wanted  int
}

// WhyNotDeclare returns why a declaration must wait for new pods, or "". Cairn refuses more copies than it has nodes,
// but one Helm command may raise both numbers. If the release has too few pods as well, that refusal is right.
func WhyNotDeclare(group string, c Copies, pods Pods, nodes []*metapb.NodeRecord) string {
	if c.Present == 0 || c.Wanted <= c.Present || c.Wanted > len(pods.All) {
		return ""
	}
	joined := 0
	for _, n := range nodes {
		hasAgent := slices.ContainsFunc(n.Agents, func(a *metapb.StorageAgent) bool { return a.Group == group })
		if hasAgent && !liveness.IsFinal(n.State) && n.State != metapb.NodeState_NODE_STATE_JOINING {
			joined++
		}
	}
	if joined >= c.Wanted {
		return ""
	}
	return fmt.Sprintf("%d copies need as many pods, and %d have joined%s", c.Wanted, joined, withProblem(pods))
}

// RestartNeedsDowntime reports whether a release is too small to serve while one pod is replaced. Cairn's check of the
// quorum would then hold every new image back. policy is that of the database's group, or nil.
func RestartNeedsDowntime(pods Pods, policy *metapb.PlacementPolicy) bool {
	return len(pods.All) < 3 || policy != nil && policy.Replicas+policy.Witnesses < 3
}
