package rollout

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Node decides which targets one start of a node acts on. It is not safe for concurrent use.
type Node struct {
	incarnation base.Incarnation
	targets     *metapb.Targets
	restarting  bool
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

// Accept takes the targets from the answer to a heartbeat that was sent age ago. It ignores older ones than it has. It
// returns a restart at most once; the caller must then hand over its leaders and stop.
func (n *Node) Accept(t *metapb.Targets, age time.Duration) *metapb.RestartTarget {
	if t == nil || t.Revision < n.targets.GetRevision() {
		return nil
	}
	n.targets = t
	for name := range n.applied { // a document that is created again must not count as a rollback
		if !slices.ContainsFunc(t.Documents, func(d *metapb.DocumentTarget) bool { return d.Name == name }) {
			delete(n.applied, name)
			delete(n.failed, name)
		}
	}
	if n.restarting || t.Restart == nil || base.Incarnation(t.Restart.Incarnation) != n.incarnation ||
		age > answerLasts {
		return nil
	}
	n.restarting = true
	return t.Restart
}

// Targets returns the accepted targets, or nil.
func (n *Node) Targets() *metapb.Targets { return n.targets }

// Restarting reports whether Accept has returned a restart.
func (n *Node) Restarting() bool { return n.restarting }

// OnRestartFailed records that the node continues after all. The caller must report the failure, or the restart is
// ordered again.
func (n *Node) OnRestartFailed() { n.restarting = false }

// Behind reports whether the node needs any of its targets.
func (n *Node) Behind() bool { return slices.ContainsFunc(n.targets.GetDocuments(), n.Needs) }

// Needs reports whether the node has to apply a target. After a failed attempt it does, whatever the target, because
// some receivers may have taken that one.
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
// the caller returns all receivers to the version before.
func (n *Node) OnFailed(t *metapb.DocumentTarget, reason string, refused bool) {
	n.failed[t.Name] = failure{t, reason, refused}
}

// Retry makes the node try refused stable versions again. Other nodes have them, so the cause is probably local, and
// may have passed.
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
