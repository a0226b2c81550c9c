package diagnosis

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
)

// checkRollouts reports the rollouts that have failed, and wait for the operator's decision.
func (c *checker) checkRollouts() {
	for _, op := range c.cluster.Records.Operations {
		if op.State == metapb.OperationState_OPERATION_STATE_PAUSED && op.Rollout.GetFailure() != "" {
			c.add(rolloutFailed, &clusterpb.ProblemSubjects{Operation: op.OpId, Document: op.Rollout.Document},
				fmt.Sprintf("the rollout in operation %d has failed, and is paused: %s",
					op.OpId, oneLine(c.names.Expand(op.Rollout.Failure))),
				fmt.Sprintf("try again with cairn op resume %d, or roll back with cairn op cancel %[1]d", op.OpId))
		}
	}
}

// checkSettings reports the nodes whose databases do not run with the settings of a document. It skips a document
// during its rollout, which causes such differences, and fails if they last.
func (c *checker) checkSettings() {
	for _, document := range c.cluster.Records.Documents {
		name := document.Name
		rollsOut := func(op *metapb.Operation) bool {
			return op.State == metapb.OperationState_OPERATION_STATE_RUNNING && op.Rollout.GetDocument() == name
		}
		differs := func(d *metapb.DocumentStatus) bool { return d.Name == name && len(d.Differences) > 0 }
		var nodes []uint64
		for _, n := range c.cluster.Status.Nodes {
			if slices.ContainsFunc(n.Report.GetDocuments(), differs) {
				nodes = append(nodes, n.Node.NodeId)
			}
		}
		if len(nodes) > 0 && !slices.ContainsFunc(c.cluster.Records.Operations, rollsOut) {
			c.add(settingsDiffer, &clusterpb.ProblemSubjects{Nodes: nodes, Document: name},
				fmt.Sprintf("the settings on %s differ from the document %s", c.names.List(nodes), name),
				"cairn config status "+name+" shows how. Cairn undoes that only with the next version or restart")
		}
	}
}
