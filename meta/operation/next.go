package operation

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
)

// ClusterState is the state of the cluster from which Next measures the progress of an operation.
type ClusterState struct {
	NowMicros int64        // Unix time, for records
	Now       base.Instant // monotonic time of the caller
	Nodes     []*metapb.NodeRecord
	// UnknownReason is the reason why the following fields could not be determined, or empty if they are valid.
	UnknownReason string
	// Replicas has the counts from the stored descriptors, for a decommission.
	Replicas *ReplicaCounts
	// Leads has, for a drain, each node's report of the ranges that it leads.
	Leads map[uint64]Leads
	// Bytes has the size of the data to move: by node ID for a decommission, and by range ID for a relocation.
	Bytes map[uint64]uint64
	// Copied is the part of Bytes that unfinished copies of shards have already received.
	Copied uint64
	// Range is the descriptor of the range to relocate, as read from the range itself, or nil if the range is gone.
	Range *metapb.RangeDescriptor
	// Leader is the node that leads that range, or 0 if it is unknown.
	Leader uint64
	// StallReason is the schedulers' reason for a lack of progress. Empty if they gave none.
	StallReason string
}

// Leads is a node's report of the ranges that it leads.
type Leads struct {
	Ranges   uint64
	Examples []uint64 // the IDs of a few of the ranges, as examples
	NoAnswer string   // why the node did not answer, or ""
}

// Next returns the records to write, which show the operation's progress or its end. The caller passes the same Pace to
// all calls for one operation.
func Next(op *metapb.Operation, cluster *ClusterState, pace *Pace) (Change, error) {
	switch {
	case !Active(op):
		return Change{}, nil
	case op.Kind == hold:
		if pace.HoldLeft(op, cluster.Now) <= 0 {
			return end(op, cluster, done, "expired"), nil
		}
		return Change{}, nil
	case op.State == paused:
		return Change{}, nil
	case cluster.UnknownReason != "":
		return recordProgress(op, cluster, pace, remainingWork{unknownReason: cluster.UnknownReason}), nil
	}
	switch op.Kind {
	case drain:
		return nextDrain(op, cluster, pace), nil
	case decommission:
		return nextDecommission(op, cluster, pace)
	case relocate:
		return nextRelocate(op, cluster, pace), nil
	}
	return end(op, cluster, failed, "unknown kind of operation"), nil
}

// remainingWork is what an operation still has to move.
type remainingWork struct {
	remaining     uint64 // the number of replicas or leaders that still have to move
	bytes         uint64
	examples      []uint64 // a few of the ranges that still have to move
	unit          string   // "replica" or "leader"
	unknownReason string   // why the progress is unknown or not final
	// settling is set if nothing is left to move, but an earlier decision of a scheduler could still add a replica.
	settling bool
}

// nextDrain ends when the nodes report that they lead nothing. A failed node leads nothing, because a majority no
// longer supports it.
func nextDrain(op *metapb.Operation, cluster *ClusterState, pace *Pace) Change {
	m := remainingWork{unit: "leader"}
	for _, id := range op.Nodes {
		r := byID(cluster.Nodes).find(id)
		if r == nil || hasLeft(r) || r.State == metapb.NodeState_NODE_STATE_FAILED {
			continue
		}
		l := cluster.Leads[id]
		if l.NoAnswer != "" {
			m.unknownReason = fmt.Sprintf("%s does not report its leaders: %s", base.NodeID(id), l.NoAnswer)
		}
		m.remaining += l.Ranges
		m.examples = append(m.examples, l.Examples...)
	}
	if m.remaining == 0 && m.unknownReason == "" {
		return end(op, cluster, done, "no leaders left on "+FormatNodes(op.Nodes)+"; drained until cairn node uncordon")
	}
	return recordProgress(op, cluster, pace, m)
}

// nextDecommission lets a node leave once no stored descriptor lists a replica on it. The scan of the descriptors must
// have started at least SettleTime after the node was marked as leaving, because earlier decisions may place replicas
// on the node until then.
func nextDecommission(op *metapb.Operation, cluster *ClusterState, pace *Pace) (Change, error) {
	if cluster.Replicas == nil {
		return recordProgress(op, cluster, pace, remainingWork{
			unknownReason: "the stored descriptors have not been read yet",
		}), nil
	}
	var out Change
	m := remainingWork{unit: "replica"}
	for _, id := range op.Nodes {
		r := byID(cluster.Nodes).find(id)
		if r == nil || hasLeft(r) {
			continue
		}
		h, marked := cluster.Replicas.Of(id), pace.FirstSeen(r, cluster.Now)
		m.remaining += h.Replicas
		m.bytes += cluster.Bytes[id]
		m.examples = append(m.examples, h.Examples...)
		switch {
		case h.Replicas > 0:
		case cluster.Replicas.At < marked.Add(SettleTime):
			m.settling = true
		default:
			left, err := apply(r, liveness.Left, fmt.Sprintf("operation %d: it holds nothing", op.OpId),
				cluster.NowMicros)
			if err != nil {
				return Change{}, err
			}
			out.Nodes = append(out.Nodes, left)
		}
	}
	if m.remaining == 0 && !m.settling {
		out.Op = end(op, cluster, done,
			FormatNodes(op.Nodes)+" left for good and holds nothing: stop the process and delete its store").Op
		return out, nil
	}
	m.settling = m.remaining == 0
	if m.settling {
		m.unknownReason = "a last check follows in a few seconds, for decisions made before the node was marked"
	}
	out.Op = recordProgress(op, cluster, pace, m).Op
	return out, nil
}

func nextRelocate(op *metapb.Operation, cluster *ClusterState, pace *Pace) Change {
	if cluster.Range == nil {
		return end(op, cluster,
			failed, fmt.Sprintf("%s no longer exists: it was merged into its left neighbour, or dropped",
				base.RangeID(op.RangeId)))
	}
	for _, id := range op.Voters {
		if r := byID(cluster.Nodes).find(id); r == nil || hasLeft(r) {
			return end(op, cluster, failed, fmt.Sprintf("%s is no longer a member", base.NodeID(id)))
		}
	}
	m := remainingWork{unit: "replica", examples: []uint64{op.RangeId}}
	var voters []uint64
	for _, r := range cluster.Range.Replicas {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			voters = append(voters, r.NodeId)
		}
		if !slices.Contains(op.Voters, r.NodeId) && r.Kind != desc.Observer {
			m.remaining++ // to be removed
		}
	}
	for _, id := range op.Voters {
		if !slices.Contains(voters, id) {
			m.remaining++ // to be added or promoted
			m.bytes += cluster.Bytes[op.RangeId]
		}
	}
	if op.Leader != 0 && cluster.Leader != op.Leader {
		m.remaining++
		if m.remaining == 1 {
			m.unit = "leader"
		}
	}
	if m.remaining == 0 {
		return end(op, cluster, done, fmt.Sprintf("%s is on %s at generation %d",
			base.RangeID(op.RangeId), FormatNodes(op.Voters), cluster.Range.Generation))
	}
	return recordProgress(op, cluster, pace, m)
}

// end returns the operation's final record.
func end(op *metapb.Operation, cluster *ClusterState, state metapb.OperationState, outcome string) Change {
	assert.Debug(Active(op) && state != running && state != paused,
		"an operation ends twice, or stays active after its end")
	return Change{Op: Changed(op, cluster.NowMicros, func(op *metapb.Operation) {
		op.State, op.Outcome, op.Waiting, op.EstimateMicros = state, outcome, "", 0
		if state == done {
			op.Left, op.BytesLeft = 0, 0
		}
	})}
}

// recordProgress returns a Change that stores the operation's progress. The Change is empty if nothing has changed, or
// if only the estimate has changed and the record was written a moment ago.
func recordProgress(op *metapb.Operation, cluster *ClusterState, pace *Pace, m remainingWork) Change {
	bytesLeft := m.bytes - min(m.bytes, cluster.Copied)
	known := m.unknownReason == "" || m.settling
	if known {
		pace.Observe(cluster.Now, m.remaining, bytesLeft)
	}
	waiting := ""
	switch {
	case m.unknownReason != "":
		waiting = "waiting because " + m.unknownReason
	case pace.Stalled(cluster.Now):
		waiting = "waiting because " + explainStall(op, cluster, m)
	}
	next := Changed(op, cluster.NowMicros, func(op *metapb.Operation) {
		op.Waiting = waiting
		if known {
			op.Left, op.BytesLeft = m.remaining, bytesLeft
			op.Total, op.BytesTotal = max(op.Total, m.remaining), max(op.BytesTotal, m.bytes)
			op.EstimateMicros = pace.Estimate(cluster.Now)
		}
	})
	if proto.Equal(withoutWriteMetadata(next), withoutWriteMetadata(op)) || mayDelayUpdate(op, next, cluster) {
		return Change{}
	}
	return Change{Op: next}
}

// mayDelayUpdate reports whether the record is so recent that it need not be written just to update its figures.
func mayDelayUpdate(op, next *metapb.Operation, cluster *ClusterState) bool {
	age := time.Duration(cluster.NowMicros-op.ChangedUnixMicros) * time.Microsecond
	switch {
	case op.Total == 0 || next.Waiting != op.Waiting:
		return false
	case next.Left == op.Left:
		return age < estimateInterval
	}
	return op.Kind == drain && 0 <= age && age < drainProgressInterval // the previous writer's clock may be ahead
}

// withoutWriteMetadata returns the record without the fields that change with each write.
func withoutWriteMetadata(op *metapb.Operation) *metapb.Operation {
	p := proto.CloneOf(op)
	p.Generation, p.ChangedUnixMicros = 0, 0
	return p
}

// explainStall explains the lack of progress. It uses the schedulers' reason if they gave one.
func explainStall(op *metapb.Operation, cluster *ClusterState, m remainingWork) string {
	rest := fmt.Sprintf("%d %ss are left", m.remaining, m.unit)
	if m.remaining == 1 {
		rest = fmt.Sprintf("1 %s is left", m.unit)
	}
	if len(m.examples) > 0 {
		rest += fmt.Sprintf(", first %s", base.RangeID(slices.Min(m.examples)))
	}
	switch {
	case cluster.StallReason != "":
		return rest + ": " + cluster.StallReason
	case op.Kind == decommission &&
		formatAcceptingNodes(&StartState{
			Nodes: nodesOutside(op, cluster.Nodes),
		}) == formatAcceptingNodes(&StartState{}):
		// The other nodes yield the same text as an empty list of nodes, so none of them accepts replicas.
		return rest + ", and no other node accepts replicas: uncordon or add one"
	case len(m.examples) > 0:
		return rest +
			fmt.Sprintf(", without a decision yet: see cairn range why %s", base.RangeID(slices.Min(m.examples)))
	}
	return rest + ", without a decision yet"
}

func nodesOutside(op *metapb.Operation, nodes []*metapb.NodeRecord) []*metapb.NodeRecord {
	return slices.DeleteFunc(slices.Clone(nodes), func(r *metapb.NodeRecord) bool {
		return slices.Contains(op.Nodes, r.NodeId)
	})
}
