// Package operation implements the long-running requests of operators: drain, decommission, relocate, and hold, which
// reserves nodes for a planned stop. Rollouts are in meta/rollout. The package does no I/O: it takes stored records and
// facts about nodes and ranges, and returns the records to write. The leader of `sys` runs it (node/operations). The
// next leader continues from the records alone.
//
// An operation moves nothing itself. It marks nodes as cordoned, draining or leaving, and the schedulers act on the
// marks and the operations (meta/scheduler). An operation ends when the stored descriptors show that it is done, or
// when it is cancelled.
//
// An operation and its marks on node records change in one transaction, so a crash never separates them.
package operation

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// Short names of the kinds and states.
const (
	drain        = metapb.OperationKind_OPERATION_KIND_DRAIN
	decommission = metapb.OperationKind_OPERATION_KIND_DECOMMISSION
	relocate     = metapb.OperationKind_OPERATION_KIND_RELOCATE
	hold         = metapb.OperationKind_OPERATION_KIND_HOLD
	rollout      = metapb.OperationKind_OPERATION_KIND_ROLLOUT
	scheduled    = metapb.OperationKind_OPERATION_KIND_SCHEDULED

	running   = metapb.OperationState_OPERATION_STATE_RUNNING
	paused    = metapb.OperationState_OPERATION_STATE_PAUSED
	done      = metapb.OperationState_OPERATION_STATE_DONE
	cancelled = metapb.OperationState_OPERATION_STATE_CANCELLED
	failed    = metapb.OperationState_OPERATION_STATE_FAILED
)

// Change is a set of records to write atomically.
type Change struct {
	Op    *metapb.Operation    // nil if unchanged
	Nodes []*metapb.NodeRecord // only those that change
}

// IsEmpty reports whether there is nothing to write.
func (c Change) IsEmpty() bool { return c.Op == nil && len(c.Nodes) == 0 }

// Active reports whether the operation has not ended.
func Active(op *metapb.Operation) bool { return op.State == running || op.State == paused }

// HoldTime returns the duration of a hold. Its start and end were read from the same clock, so the result does not
// depend on clock skew.
func HoldTime(op *metapb.Operation) time.Duration {
	return time.Duration(op.UntilUnixMicros-op.CreatedUnixMicros) * time.Microsecond
}

// Kind returns the name of a kind for display.
func Kind(k metapb.OperationKind) string { return lower("OPERATION_KIND_", k.String()) }

// State returns the name of a state for display.
func State(s metapb.OperationState) string { return lower("OPERATION_STATE_", s.String()) }

// StateOf returns the name of an operation's state for display. It is "scheduled" until the operation's time has come.
func StateOf(op *metapb.Operation) string {
	if IsPending(op) {
		return "scheduled"
	}
	return State(op.State)
}

func lower(prefix, name string) string { return strings.ToLower(strings.TrimPrefix(name, prefix)) }

// Describe returns a short description, such as "decommission n3, n4".
func Describe(op *metapb.Operation) string {
	switch r := op.Rollout; {
	case op.Scheduled != nil:
		return describeScheduled(op.Scheduled)
	case op.Replacement != nil:
		return describeReplacement(op.Replacement)
	case r.GetKind() == metapb.RolloutKind_ROLLOUT_KIND_CONFIG:
		return fmt.Sprintf("roll out %s v%d", r.Document, r.To)
	case r.GetKind() == metapb.RolloutKind_ROLLOUT_KIND_UPGRADE:
		return "upgrade to " + r.Binary
	case len(r.GetScope()) > MaxExamples:
		return fmt.Sprintf("restart %d nodes", len(r.Scope))
	case r != nil:
		return "restart " + FormatNodes(r.Scope)
	case op.Kind != relocate:
		return Kind(op.Kind) + " " + FormatNodes(op.Nodes)
	}
	s := fmt.Sprintf("relocate %s to %s", base.RangeID(op.RangeId), FormatNodes(op.Voters))
	if op.Leader != 0 {
		s += fmt.Sprintf(", led by %s", base.NodeID(op.Leader))
	}
	return s
}

func describeReplacement(r *metapb.Replacement) string {
	words := []string{r.Kind, fmt.Sprintf("%s/%d", r.Group, r.Shard)}
	for _, key := range slices.Sorted(maps.Keys(r.Options)) {
		words = append(words, strings.TrimSuffix(key+"="+r.Options[key], "=true"))
	}
	return strings.Join(words, " ")
}

// FormatNodes returns a list for display, such as "n1, n2".
func FormatNodes(nodes []uint64) string {
	parts := make([]string, len(nodes))
	for i, n := range nodes {
		parts[i] = base.NodeID(n).String()
	}
	return strings.Join(parts, ", ")
}

// NodesOnHold returns the nodes that an operator or a rollout has reserved, sorted. They count as stopped in all checks
// of safety.
func NodesOnHold(ops []*metapb.Operation) []uint64 {
	var out []uint64
	for _, op := range ops {
		if reservesNodes(op) && Active(op) {
			out = append(out, op.Nodes...)
		}
	}
	return sorted(out)
}

func reservesNodes(op *metapb.Operation) bool { return op.Kind == hold || op.Kind == rollout }

// Stopping reports whether the operation's nodes may stop at any time. Such nodes receive no new replicas or leaders,
// and their replicas are not replaced while they are down. They keep their leaders, because a node transfers its
// leaders itself when it stops. The result is false while a rollout observes its changed nodes (baking): they must lead
// again, so that the health checks see traffic.
func Stopping(op *metapb.Operation) bool {
	return reservesNodes(op) && Active(op) && op.Rollout.GetPhase() != metapb.RolloutPhase_ROLLOUT_PHASE_BAKING
}

// sorted returns the ids in ascending order, without duplicates.
func sorted(ids []uint64) []uint64 {
	out := slices.Clone(ids)
	slices.Sort(out)
	return slices.Compact(out)
}

// overlap returns the common ids of two ascending lists.
func overlap(a, b []uint64) (out []uint64) {
	for _, id := range a {
		if _, ok := slices.BinarySearch(b, id); ok {
			out = append(out, id)
		}
	}
	return out
}

// Changed returns the operation's next record, as modified by f.
func Changed(op *metapb.Operation, nowMicros int64, f func(*metapb.Operation)) *metapb.Operation {
	next := proto.CloneOf(op)
	f(next)
	next.Generation, next.ChangedUnixMicros = op.Generation+1, max(nowMicros, op.ChangedUnixMicros)
	return next
}

// byID looks up node records.
type byID []*metapb.NodeRecord

func (b byID) find(id uint64) *metapb.NodeRecord {
	if i := slices.IndexFunc(b, func(r *metapb.NodeRecord) bool { return r.NodeId == id }); i >= 0 {
		return b[i]
	}
	return nil
}

// formatMembers lists the nodes that have not left for good.
func (b byID) formatMembers() string {
	var ids []uint64
	for _, r := range b {
		if !hasLeft(r) {
			ids = append(ids, r.NodeId)
		}
	}
	slices.Sort(ids)
	return FormatNodes(ids)
}

func hasLeft(r *metapb.NodeRecord) bool { return liveness.IsFinal(r.State) }
