package operation

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// ClusterState holds the facts by which the progress of an operation is judged.
type ClusterState struct {
	NowMicros int64        // Unix time, for records
	Now       base.Instant // monotonic time of the caller
	Nodes     []*metapb.NodeRecord
	// Unknown is the reason why the following fields are missing. Empty if they are not.
	Unknown  string
	Replicas *ReplicaCounts          // DECOMMISSION: from the stored descriptors
	Leads    map[uint64]Leads        // DRAIN: by node of the operation
	Bytes    map[uint64]uint64       // DECOMMISSION: by node. RELOCATE: of the range, by its id
	Copied   uint64                  // of these bytes, those that incomplete copies of shards already have
	Range    *metapb.RangeDescriptor // RELOCATE: from the range itself; nil if it is gone
	Leader   uint64                  // of that range; 0 if unknown
	// Why is the schedulers' reason for a lack of progress. Empty if they gave none.
	Why string
}

// Leads is a node's report of the ranges that it leads.
type Leads struct {
	Ranges uint64
	Some   []uint64 // some of them
	Silent string   // why it did not answer, or ""
}

// Next returns what to write: the operation's progress, or its end. The caller keeps pace for as long as it drives the
// operation.
func Next(op *metapb.Operation, w *ClusterState, pace *Pace) (Change, error) {
	switch {
	case !Active(op):
		return Change{}, nil
	case op.Kind == hold:
		if pace.HoldLeft(op, w.Now) <= 0 {
			return end(op, w, done, "expired"), nil
		}
		return Change{}, nil
	case op.State == paused:
		return Change{}, nil
	case w.Unknown != "":
		return report(op, w, pace, measure{unknown: w.Unknown}), nil
	}
	switch op.Kind {
	case drain:
		return nextDrain(op, w, pace), nil
	case decommission:
		return nextDecommission(op, w, pace)
	case relocate:
		return nextRelocate(op, w, pace), nil
	}
	return end(op, w, failed, "unknown kind of operation"), nil
}

// measure is the progress of an operation.
type measure struct {
	left    uint64 // replicas or leaders
	bytes   uint64
	some    []uint64 // ranges with something left
	what    string   // "replicas" or "leaders"
	unknown string   // why the progress is unknown or not final
	// settling means that nothing is left, but it is too early to rely on that.
	settling bool
}

// nextDrain ends when the nodes report that they lead nothing. A failed node leads nothing, because a majority no
// longer supports it.
func nextDrain(op *metapb.Operation, w *ClusterState, pace *Pace) Change {
	m := measure{what: "leaders"}
	for _, id := range op.Nodes {
		r := byID(w.Nodes).find(id)
		if r == nil || gone(r) || r.State == metapb.NodeState_NODE_STATE_FAILED {
			continue
		}
		l := w.Leads[id]
		if l.Silent != "" {
			m.unknown = fmt.Sprintf("%s does not report its leaders: %s", base.NodeID(id), l.Silent)
		}
		m.left += l.Ranges
		m.some = append(m.some, l.Some...)
	}
	if m.left == 0 && m.unknown == "" {
		return end(op, w, done, "no leaders left on "+FormatNodes(op.Nodes)+"; drained until cairn node uncordon")
	}
	return report(op, w, pace, m)
}

// nextDecommission lets a node leave when no stored descriptor lists a replica there. Reading the descriptors must have
// started well after the node was marked, because earlier decisions may still have placed replicas there.
func nextDecommission(op *metapb.Operation, w *ClusterState, pace *Pace) (Change, error) {
	if w.Replicas == nil {
		return report(op, w, pace, measure{unknown: "the stored descriptors have not been read yet"}), nil
	}
	var out Change
	m := measure{what: "replicas"}
	for _, id := range op.Nodes {
		r := byID(w.Nodes).find(id)
		if r == nil || gone(r) {
			continue
		}
		h, marked := w.Replicas.Of(id), pace.Marked(r, w.Now)
		m.left += h.Replicas
		m.bytes += w.Bytes[id]
		m.some = append(m.some, h.Some...)
		switch {
		case h.Replicas > 0:
		case w.Replicas.At < marked.Add(OperationSettle):
			m.settling = true
		default:
			left, err := apply(r, liveness.Left, fmt.Sprintf("operation %d: it holds nothing", op.OpId), w.NowMicros)
			if err != nil {
				return Change{}, err
			}
			out.Nodes = append(out.Nodes, left)
		}
	}
	if m.left == 0 && !m.settling {
		out.Op = end(op, w, done,
			FormatNodes(op.Nodes)+" left for good and holds nothing: stop the process and delete its store").Op
		return out, nil
	}
	if m.settling = m.left == 0; m.settling {
		m.unknown = "a last check follows in a few seconds, for decisions made before the node was marked"
	}
	out.Op = report(op, w, pace, m).Op
	return out, nil
}

func nextRelocate(op *metapb.Operation, w *ClusterState, pace *Pace) Change {
	if w.Range == nil {
		return end(op, w, failed, fmt.Sprintf("%s no longer exists: it was merged into its left neighbour, or dropped",
			base.RangeID(op.RangeId)))
	}
	for _, id := range op.Voters {
		if r := byID(w.Nodes).find(id); r == nil || gone(r) {
			return end(op, w, failed, fmt.Sprintf("%s is no longer a member", base.NodeID(id)))
		}
	}
	m := measure{what: "replicas", some: []uint64{op.RangeId}}
	var voters []uint64
	for _, r := range w.Range.Replicas {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			voters = append(voters, r.NodeId)
		}
		if !slices.Contains(op.Voters, r.NodeId) {
			m.left++ // to be removed
		}
	}
	for _, id := range op.Voters {
		if !slices.Contains(voters, id) {
			m.left++ // to be added or promoted
			m.bytes += w.Bytes[op.RangeId]
		}
	}
	if op.Leader != 0 && w.Leader != op.Leader {
		m.left++
		if m.left == 1 {
			m.what = "leaders"
		}
	}
	if m.left == 0 {
		return end(op, w, done, fmt.Sprintf("%s is on %s at generation %d",
			base.RangeID(op.RangeId), FormatNodes(op.Voters), w.Range.Generation))
	}
	return report(op, w, pace, m)
}

// end returns the operation's final record.
func end(op *metapb.Operation, w *ClusterState, state metapb.OperationState, outcome string) Change {
	return Change{Op: Changed(op, w.NowMicros, func(op *metapb.Operation) {
		op.State, op.Outcome, op.Waiting, op.EstimateMicros = state, outcome, "", 0
		if state == done {
			op.Left, op.BytesLeft = 0, 0
		}
	})}
}

// report returns the operation's progress, unless nothing has changed or it was written a moment ago.
func report(op *metapb.Operation, w *ClusterState, pace *Pace, m measure) Change {
	bytesLeft := m.bytes - min(m.bytes, w.Copied)
	known := m.unknown == "" || m.settling
	if known {
		pace.Observe(w.Now, m.left, bytesLeft)
	}
	waiting := ""
	switch {
	case m.unknown != "":
		waiting = "waiting because " + m.unknown
	case pace.Stalled(w.Now):
		waiting = "waiting because " + stalled(op, w, m)
	}
	next := Changed(op, w.NowMicros, func(op *metapb.Operation) {
		op.Waiting = waiting
		if known {
			op.Left, op.BytesLeft = m.left, bytesLeft
			op.Total, op.BytesTotal = max(op.Total, m.left), max(op.BytesTotal, m.bytes)
			op.EstimateMicros = pace.Estimate(w.Now)
		}
	})
	if proto.Equal(progress(next), progress(op)) ||
		op.Total > 0 && next.Left == op.Left && next.Waiting == op.Waiting && !old(op, w) {
		return Change{}
	}
	return Change{Op: next}
}

// old reports whether the record may be written again just to update its estimate.
func old(op *metapb.Operation, w *ClusterState) bool {
	return w.NowMicros-op.ChangedUnixMicros >= operationEstimateEvery.Microseconds()
}

// progress returns the record without the fields that change with each write.
func progress(op *metapb.Operation) *metapb.Operation {
	p := proto.CloneOf(op)
	p.Generation, p.ChangedUnixMicros = 0, 0
	return p
}

// stalled explains the lack of progress: with the schedulers' reason, or with what is visible here.
func stalled(op *metapb.Operation, w *ClusterState, m measure) string {
	rest := fmt.Sprintf("%d %s are left", m.left, m.what)
	if m.left == 1 {
		rest = fmt.Sprintf("1 %s is left", strings.TrimSuffix(m.what, "s"))
	}
	if len(m.some) > 0 {
		rest += fmt.Sprintf(", first %s", base.RangeID(slices.Min(m.some)))
	}
	switch {
	case w.Why != "":
		return rest + ": " + w.Why
	case op.Kind == decommission && takers(&Known{Nodes: others(op, w.Nodes)}) == takers(&Known{}):
		// The text for "no node".
		return rest + ", and no other node accepts replicas: uncordon or add one"
	case len(m.some) > 0:
		return rest + fmt.Sprintf(", without a decision yet: see cairn range why %s", base.RangeID(slices.Min(m.some)))
	}
	return rest + ", without a decision yet"
}

func others(op *metapb.Operation, nodes []*metapb.NodeRecord) []*metapb.NodeRecord {
	return slices.DeleteFunc(slices.Clone(nodes), func(r *metapb.NodeRecord) bool {
		return slices.Contains(op.Nodes, r.NodeId)
	})
}
