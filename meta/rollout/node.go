package rollout

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Node is a node's side of rollouts. It tracks its targets (the document versions and restarts that the driver asks
// for), and decides which of them still need action. It lasts until the process restarts, and is not safe for
// concurrent use.
type Node struct {
	incarnation base.Incarnation
	targets     *metapb.Targets
	restart     restartProgress
	applied     map[string]*metapb.DocumentTarget
	failed      map[string]failure // the last attempt, unless it succeeded
}

type failure struct {
	target  *metapb.DocumentTarget
	reason  string
	refused bool
}

// NewNode returns a node without targets.
func NewNode(incarnation base.Incarnation) *Node {
	return &Node{incarnation: incarnation, applied: map[string]*metapb.DocumentTarget{}, failed: map[string]failure{}}
}

// Accept records the targets from the response to a heartbeat that was sent at the given time. It ignores targets that
// are older than the current targets.
func (n *Node) Accept(t *metapb.Targets, sent base.Instant) {
	if t == nil || t.Revision < n.targets.GetRevision() {
		return
	}
	n.targets = t
	n.restart.permitUntil = sent.Add(maxAnswerAge)
	// Forget deleted documents. If one is created again, its lower version must not look like a rollback.
	for name := range n.applied {
		if !slices.ContainsFunc(t.Documents, func(d *metapb.DocumentTarget) bool { return d.Name == name }) {
			delete(n.applied, name)
			delete(n.failed, name)
		}
	}
}

// Targets returns the accepted targets, or nil.
func (n *Node) Targets() *metapb.Targets { return n.targets }

// Behind reports whether the node still has to apply any of its document targets.
func (n *Node) Behind() bool { return slices.ContainsFunc(n.targets.GetDocuments(), n.Needs) }

// Needs reports whether the node has to apply a target. After a failed attempt, some receivers of the document may have
// the failed version. So the node then needs any target, even the version that it applied before, except for a target
// that was refused.
func (n *Node) Needs(t *metapb.DocumentTarget) bool {
	if f, ok := n.failed[t.Name]; ok {
		return !f.refused || !proto.Equal(f.target, t)
	}
	applied := n.applied[t.Name]
	return applied.GetVersion() != t.Version || !slices.Equal(applied.GetFeatures(), t.Features)
}

// OnApplied records that all receivers of a document have taken a target.
func (n *Node) OnApplied(t *metapb.DocumentTarget) {
	n.applied[t.Name] = t
	delete(n.failed, t.Name)
}

// OnFailed records that a receiver has refused a target, or could not take it now. After a refusal during a rollout,
// the caller returns all receivers to the previous version.
func (n *Node) OnFailed(t *metapb.DocumentTarget, reason string, refused bool) {
	n.failed[t.Name] = failure{t, reason, refused}
}

// Retry makes the node try again to apply stable versions that it has refused. Other nodes have accepted these
// versions, so the cause is probably local, and may be gone.
func (n *Node) Retry() {
	for name, f := range n.failed {
		f.refused = f.refused && f.target.OpId != 0
		n.failed[name] = f
	}
}

// Status returns the version of a document that the node has, and why it does not have the target.
func (n *Node) Status(t *metapb.DocumentTarget) *metapb.DocumentStatus {
	s := &metapb.DocumentStatus{Name: t.Name, Version: n.applied[t.Name].GetVersion()}
	if f := n.failed[t.Name]; f.refused && proto.Equal(f.target, t) {
		s.Refusal = f.reason
	} else {
		s.Pending = f.reason
	}
	return s
}
