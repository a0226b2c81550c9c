package rollout

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
)

// domains returns the failure domain of each member, such as "zone=a". It uses the outermost locality tier that has at
// least three distinct values. If there is no such tier, or a node lacks it, the node forms its own domain.
func (s *State) domains() map[uint64]string {
	members := s.Members()
	out := make(map[uint64]string, len(members))
	for depth, deeper := 0, true; deeper; depth++ {
		values := map[string]bool{}
		deeper = false
		for _, n := range members {
			out[n.NodeId] = base.NodeID(n.NodeId).String()
			if depth < len(n.Locality) {
				out[n.NodeId] = formatLocality(n.Locality[:depth+1])
				values[out[n.NodeId]], deeper = true, true
			}
		}
		if len(values) >= 3 {
			break
		}
	}
	return out
}

func formatLocality(tiers []*metapb.LocalityTier) string {
	s := ""
	for _, t := range tiers {
		s += "," + t.Key + "=" + t.Value
	}
	return s[1:]
}

// nextBatch chooses the next nodes among the candidates, in their order of preference, and names the stage. It
// completes one failure domain before it starts another.
func nextBatch(
	r *metapb.Rollout, scope, candidates []uint64, domains map[uint64]string,
) (batch []uint64, stage string) {
	started := map[string]bool{}
	for _, id := range r.Passed {
		started[domains[id]] = true
	}
	inStartedDomain := slices.IndexFunc(candidates, func(id uint64) bool { return started[domains[id]] })
	domain := domains[candidates[max(0, inStartedDomain)]]
	inDomain := func(id uint64) bool { return domains[id] == domain }
	batch = filter(candidates, inDomain)
	limit, stage := maxBatch, "rollback"
	if !r.Reverting {
		firstDomain := len(r.Passed)
		if len(started) == 0 || len(started) == 1 && started[domain] {
			firstDomain += len(batch)
		}
		sizes := make([]int, len(r.Policy.Stages), len(r.Policy.Stages)+1)
		for i, stage := range r.Policy.Stages {
			sizes[i] = stageSize(stage, len(scope), firstDomain)
		}
		sizes = append(sizes, len(r.Passed)+len(candidates))
		at := slices.IndexFunc(sizes, func(size int) bool { return size > len(r.Passed) })
		limit = min(limit, sizes[at]-len(r.Passed))
		stage = fmt.Sprintf("%d/%d %s", at+1, len(sizes), stageName(r.Policy.Stages, at))
	}
	return batch[:min(len(batch), limit)], stage
}

func stageName(stages []string, at int) string {
	switch {
	case at == len(stages):
		return "all"
	case stages[at] == "1":
		return "canary"
	case stages[at] != zoneStage && !strings.HasSuffix(stages[at], "%"):
		return stages[at] + " nodes"
	}
	return stages[at]
}

// Plan describes the batches of a rollout that starts now, if all nodes are healthy.
func Plan(s *State, op *metapb.Operation, survey Survey) (steps []string) {
	r := &metapb.Rollout{Policy: op.Rollout.Policy}
	scope, domains := s.scope(op.Rollout), s.domains()
	holders, primaries := survey.Holders(op.Rollout.Document), survey.ShardLeaders()
	order := slices.Concat(without(scope, primaries), filter(scope, func(id uint64) bool { return has(primaries, id) }))
	first := filter(order, func(id uint64) bool { return has(holders, id) })
	for left := slices.Concat(first, without(order, holders)); len(left) > 0; left = without(left, r.Passed) {
		batch, stage := nextBatch(r, scope, left, domains)
		step := fmt.Sprintf("%s: %s", stage, operation.FormatNodes(batch))
		if domain := domains[batch[0]]; domain != base.NodeID(batch[0]).String() {
			step += " in " + domain
		}
		steps, r.Passed = append(steps, step), union(r.Passed, batch)
	}
	if len(op.Rollout.Exempt) > 0 {
		steps = append(steps, "unchanged: "+operation.FormatNodes(op.Rollout.Exempt))
	}
	return steps
}

// nodesThatMayStop returns the nodes that may stop at any time for another reason than the given rollout: reserved, on
// hold, or drained.
func (s *State) nodesThatMayStop(except *metapb.Operation) []uint64 {
	ids := operation.NodesOnHold(slices.DeleteFunc(slices.Clone(s.Operations), func(op *metapb.Operation) bool {
		return op == except
	}))
	for _, n := range s.Members() {
		if n.Draining {
			ids = append(ids, n.NodeId)
		}
	}
	return ids
}

// Conflict returns why nodes cannot be reserved now, or "". There is a conflict if an active operation of the given
// kinds has reserved any of the nodes, or a node in a different failure domain.
func (s *State) Conflict(nodes []uint64, kinds ...metapb.OperationKind) string {
	domains := s.domains()
	for _, op := range s.Operations {
		if !operation.Active(op) || !slices.Contains(kinds, op.Kind) {
			continue
		}
		for _, held := range op.Nodes {
			if domain, member := domains[held]; member &&
				slices.ContainsFunc(nodes, func(id uint64) bool { return id == held || domains[id] != domain }) {
				return fmt.Sprintf("operation %d (%s) has reserved %s",
					op.OpId, operation.Describe(op), base.NodeID(held))
			}
		}
	}
	return ""
}
