package decide

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
)

// Restart describes a rolling restart of one node. The manager stores it before it starts the operation, so that the
// next manager finds the operation in any case.
type Restart struct {
	Revision string `yaml:"revision"`
	Node     uint64 `yaml:"node"`
	After    uint64 `yaml:"after"` // the ID of the last operation before it
}

// NewRestart describes a restart that starts after the given operations.
func NewRestart(revision string, node uint64, ops []*metapb.Operation) *Restart {
	r := &Restart{Revision: revision, Node: node}
	for _, op := range ops {
		r.After = max(r.After, op.OpId)
	}
	return r
}

// Find returns the operation of the restart, or nil if it has not started. r may be nil.
func (r *Restart) Find(ops []*metapb.Operation) *metapb.Operation {
	for _, op := range ops {
		if r != nil && op.OpId > r.After && op.Rollout.GetKind() == metapb.RolloutKind_ROLLOUT_KIND_RESTART &&
			slices.Equal(op.Rollout.Scope, []uint64{r.Node}) {
			return op
		}
	}
	return nil
}

// RolloutStep is the next step that brings the pods to their revision.
type RolloutStep struct {
	Outcome Outcome
	Cancel  bool   // cancel the operation, which was started for another revision
	Restart uint64 // start a rolling restart of this node; 0: none
}

// NextRolloutStep decides how the manager continues. op is the operation of State.Restart, or nil.
//
// Each pod has its own restart, because Cairn's gates do not see the sidecar. A restart starts only while all pods are
// ready, and never again for a revision that has failed. So a bad revision stops at the pod on which it first fails.
func NextRolloutStep(s State, pods Pods, nodes []*metapb.NodeRecord, op *metapb.Operation) RolloutStep {
	outcome := func(p Phase, reason string) RolloutStep {
		return RolloutStep{Outcome: Outcome{pods.Revision, p, reason}}
	}
	isActive := op != nil && operation.Active(op)
	isCurrent := op != nil && s.Restart.Revision == pods.Revision
	switch {
	case isActive && !isCurrent:
		step := outcome(Waiting, "the restart for an earlier revision is ending")
		step.Cancel = !op.Rollout.Reverting
		return step
	case isCurrent && op.Rollout.Reverting:
		return outcome(Failed, cmp.Or(op.Rollout.Failure, "the restart was cancelled"))
	case isActive:
		return outcome(Waiting, cmp.Or(op.Waiting, "a pod is restarting"))
	case s.Rollout.Is(pods.Revision, Failed):
		return RolloutStep{Outcome: s.Rollout}
	case len(pods.Outdated()) == 0:
		return outcome(Done, "")
	case pods.whyNotReady() != "":
		return outcome(Waiting, pods.whyNotReady())
	}
	next := slices.MinFunc(pods.Outdated(), func(a, b Pod) int { return cmp.Compare(restartRank(a), restartRank(b)) })
	step := outcome(Waiting, next.Name+" is next")
	for _, n := range nodes {
		if n.Name == next.Name && !liveness.IsFinal(n.State) {
			step.Restart = n.NodeId
		}
	}
	return step
}

// restartRank orders the pods as a rollout does. A copy comes first, because a spare would pass even with a broken
// database. The primary comes last, so that it hands over only once.
func restartRank(p Pod) int {
	switch {
	case p.Role == RolePrimary:
		return 2
	case Serves(p.Role):
		return 0
	}
	return 1
}

// stuckAfter is how long a pod must have been unready before it is replaced without Cairn's gates. It is several times
// as long as a failover, during which all pods can be unready.
const stuckAfter = 30 * time.Second

// Stuck returns the outdated pods that a Helm command deletes directly, because a rolling restart would wait for them.
// began is the start of that command. Only pods that were broken before it count, so that a revision which causes an
// outage does not spread through it. A revision that has already failed gets no pod in this way.
func Stuck(s State, pods Pods, began, now time.Time) []Pod {
	hasFailed := func(p Pod) bool { return p.Revision == pods.Revision && !p.Ready && p.UnreadySince.Before(began) }
	if s.Rollout.Is(pods.Revision, Failed) || slices.ContainsFunc(pods.All, hasFailed) {
		return nil
	}
	return slices.DeleteFunc(pods.Outdated(), func(p Pod) bool {
		return p.Ready || p.Role == RolePrimary || p.UnreadySince.After(began) || now.Sub(p.UnreadySince) < stuckAfter
	})
}

// Ordinal returns the ordinal of a pod of a StatefulSet. ok is false if the name is not that of such a pod.
func Ordinal(set, pod string) (ordinal int, ok bool) {
	suffix, ok := strings.CutPrefix(pod, set+"-")
	ordinal, err := strconv.Atoi(suffix)
	return ordinal, ok && err == nil
}

// Surplus returns the members whose pods are beyond the wanted number. It ignores members outside the StatefulSet.
func Surplus(set string, replicas int, nodes []*metapb.NodeRecord) (ids []uint64) {
	for _, n := range nodes {
		if ordinal, ok := Ordinal(set, n.Name); ok && ordinal >= replicas && !liveness.IsFinal(n.State) {
			ids = append(ids, n.NodeId)
		}
	}
	return ids
}
