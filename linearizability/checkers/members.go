package checkers

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// Members checks node records and the responses of nodes:
//   - Generation, epoch and incarnation of a record never decrease. Records of the same generation are equal.
//   - A node that has failed or left has a higher epoch than before, and a node that has left never returns.
//   - Two nodes that have not left never have the same address.
//   - A node serves only after its start was recorded, unless it has restarted and says that it serves provisionally.
//   - A process that has refused a request because it was fenced does not serve before its record has changed.
func Members() linearizability.Checker {
	return linearizability.Checker{
		Name: "members",
		Check: func(h *linearizability.History) []linearizability.Violation {
			m := &members{
				findings:     findings{checker: "members"},
				records:      map[uint64]*monotonicValue[*metapb.NodeRecord]{},
				byGeneration: map[recordName]seenRecord{},
				served:       map[uint64]*monotonicValue[struct{}]{},
				fenced:       map[processName][]*linearizability.Op{},
				pending:      map[uint64][]suspicion{},
			}
			for _, op := range answered(h) {
				switch resp := op.Response.(type) {
				case *clusterpb.ListNodesResponse:
					if !resp.Remembered { // a response from the node's cache may be outdated
						m.addNodes(op, resp)
					}
				case *historypb.AskResponse:
					m.addAnswer(op, resp)
				}
			}
			return m.found
		},
	}
}

type members struct {
	findings
	records      map[uint64]*monotonicValue[*metapb.NodeRecord] // by node id; the number is the generation
	byGeneration map[recordName]seenRecord
	served       map[uint64]*monotonicValue[struct{}] // by node id; the number is the incarnation
	fenced       map[processName][]*linearizability.Op
	pending      map[uint64][]suspicion
}

type (
	recordName  struct{ node, generation uint64 }
	processName struct{ node, incarnation uint64 }
	seenRecord  struct {
		record *metapb.NodeRecord
		op     *linearizability.Op
	}
	// suspicion records that a process refused a request because it was fenced, and later served one. This is a
	// violation if a later read shows that the node's record still has the same generation.
	suspicion struct {
		generation uint64
		refused    *linearizability.Op
		served     *linearizability.Op
	}
)

func (m *members) addNodes(op *linearizability.Op, resp *clusterpb.ListNodesResponse) {
	listed := map[uint64]bool{}
	addresses := map[string]uint64{}
	for _, n := range resp.Nodes {
		r := n.Record
		listed[r.NodeId] = true
		m.addRecord(op, r)
		if hasLeft(r) {
			continue
		}
		if other, taken := addresses[r.Address]; taken {
			m.add(fmt.Sprintf("%s and %s both have the address %s",
				base.NodeID(other), base.NodeID(r.NodeId), r.Address), op)
		}
		addresses[r.Address] = r.NodeId
	}
	for node, g := range m.records {
		if last, ok := g.newestBefore(op.Invoked); ok && !listed[node] {
			m.add(fmt.Sprintf("the record of %s is missing; it was at generation %d", base.NodeID(node), last.number),
				last.op, op)
		}
	}
}

func hasLeft(r *metapb.NodeRecord) bool {
	return r.State == metapb.NodeState_NODE_STATE_LEFT || r.State == metapb.NodeState_NODE_STATE_REPLACED
}

// mustNotServe reports whether the node of a record must not serve.
func mustNotServe(r *metapb.NodeRecord) bool {
	return hasLeft(r) || r.State == metapb.NodeState_NODE_STATE_FAILED
}

// addRecord adds the record of a node.
func (m *members) addRecord(op *linearizability.Op, r *metapb.NodeRecord) {
	id := base.NodeID(r.NodeId)
	name := recordName{r.NodeId, r.Generation}
	if same, ok := m.byGeneration[name]; !ok {
		m.byGeneration[name] = seenRecord{r, op}
	} else if !proto.Equal(same.record, r) {
		m.add(fmt.Sprintf("%s has two records of generation %d: %s, and %s",
			id, r.Generation, nodeText(same.record), nodeText(r)), same.op, op)
	}
	g := valueOf(m.records, r.NodeId)
	if last, ok := g.newestBefore(op.Invoked); ok && last.number > r.Generation {
		m.add(fmt.Sprintf("the generation of the record of %s decreased from %[3]d to %[2]d",
			id, r.Generation, last.number), last.op, op)
	}
	if n := len(g.increases); n > 0 && g.increases[n-1].number < r.Generation {
		m.checkSuccessor(op, g.increases[n-1], r)
	}
	g.observe(r.Generation, r, op)
	if inc, ok := m.served[r.NodeId].newestBefore(op.Invoked); ok && inc.number > r.Incarnation {
		m.add(fmt.Sprintf("%s served as incarnation %d, but its record has incarnation %d",
			id, inc.number, r.Incarnation), inc.op, op)
	}
	for _, s := range m.pending[r.NodeId] {
		if s.generation == r.Generation && s.served.Returned < op.Invoked {
			m.add(fmt.Sprintf(
				"%s, which is %s, refused a request because it was fenced, "+
					"and then served under the same record (generation %d)",
				id, stateText(r), r.Generation), s.refused, s.served, op)
		}
	}
}

func stateText(r *metapb.NodeRecord) string {
	return strings.ToLower(strings.TrimPrefix(r.State.String(), "NODE_STATE_"))
}

func nodeText(r *metapb.NodeRecord) string {
	return fmt.Sprintf("%s at %s, incarnation %d, epoch %d, cordoned %t, draining %t",
		stateText(r), r.Address, r.Incarnation, r.Epoch, r.Cordoned, r.Draining)
}

// checkSuccessor compares a record with the previous one.
func (m *members) checkSuccessor(
	op *linearizability.Op, before observedValue[*metapb.NodeRecord], r *metapb.NodeRecord,
) {
	id, old := base.NodeID(r.NodeId), before.value
	report := func(format string, args ...any) {
		m.add(fmt.Sprintf("%s: generation %d to %d: %s",
			id, old.Generation, r.Generation, fmt.Sprintf(format, args...)), before.op, op)
	}
	if string(old.StoreUuid) != string(r.StoreUuid) {
		report("the store changed")
	}
	if r.Epoch < old.Epoch {
		report("the epoch changed from %d to %d", old.Epoch, r.Epoch)
	}
	if r.Incarnation < old.Incarnation {
		report("the incarnation changed from %d to %d", old.Incarnation, r.Incarnation)
	}
	if hasLeft(old) && r.State != old.State {
		report("it returned from %s, which is final, to %s", stateText(old), stateText(r))
	}
	if mustNotServe(r) && r.State != old.State && r.Epoch == old.Epoch {
		report("it became %s without a higher epoch than %d", stateText(r), r.Epoch)
	}
}

// addAnswer adds the response of a process.
func (m *members) addAnswer(op *linearizability.Op, resp *historypb.AskResponse) {
	name := processName{resp.NodeId, resp.Incarnation}
	if resp.Fenced {
		m.fenced[name] = append(m.fenced[name], op)
		return
	}
	if !resp.Served {
		return
	}
	if !resp.Provisional || resp.Incarnation == 1 {
		valueOf(m.served, resp.NodeId).observe(resp.Incarnation, struct{}{}, op)
	}
	record, ok := m.records[resp.NodeId].newestBefore(op.Invoked)
	if !ok || !mustNotServe(record.value) {
		return
	}
	for _, refused := range m.fenced[name] {
		if refused.Invoked > record.op.Returned && refused.Returned < op.Invoked {
			m.pending[resp.NodeId] = append(m.pending[resp.NodeId], suspicion{record.number, refused, op})
			return
		}
	}
}
