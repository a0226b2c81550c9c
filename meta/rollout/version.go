package rollout

import (
	"fmt"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
)

// Finalize returns the version that all members run, which can become the cluster version. It uses the nodes' records,
// so a node that is down counts with the binary that it announced last. The caller must store the result only if no
// record of s has changed. Errors are *base.Refused.
func Finalize(s *State) (base.Version, error) {
	for _, op := range s.Rollouts() {
		if op.Rollout.Kind == upgrade {
			return s.Version, refuse(fmt.Sprintf("operation %d (%s) is active, and may still roll back",
				op.OpId, operation.Describe(op)),
				fmt.Sprintf("wait for it: cairn op show %d --wait", op.OpId))
		}
	}
	newest := s.Version
	for _, n := range s.Members() {
		if v, err := base.ParseRelease(n.Version); err == nil && newest.Less(v) {
			newest = v
		}
	}
	for _, n := range s.Members() {
		if v, _ := base.ParseRelease(n.Version); v != newest {
			return s.Version, refuse(fmt.Sprintf("%s last ran %s", base.NodeID(n.NodeId), n.Version),
				fmt.Sprintf("start it with %s, or if it is lost, run cairn node rm %s", newest, base.NodeID(n.NodeId)))
		}
	}
	return newest, nil
}
