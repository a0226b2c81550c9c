package rollout

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// RestartStep is what a node has to do next for a restart. A hand-over can take minutes, in which another node may
// fail. So the node hands over while it still runs, and stops only with a permit that is valid afterwards. The driver
// renews that permit for as long as the restart is safe.
type RestartStep uint8

// The steps of a restart.
const (
	NoStep   RestartStep = iota
	HandOver             // hand over all shards that other copies can take, and then call OnHandedOver
	Stop                 // stop the node, and start it again
)

// restartProgress is how far a node has come with a restart.
type restartProgress struct {
	running     RestartStep  // the step that has started and not ended
	permitUntil base.Instant // when the permit in the targets expires
	// handedOverUntil is when the last hand-over is too old to rely on, because the node may lead again. It is 0
	// without a hand-over.
	handedOverUntil base.Instant
}

// NextRestartStep starts the next step of a restart, if one is due, and returns it with its target. Call it after
// Accept and OnHandedOver. It returns Stop only once, unless that restart fails.
func (n *Node) NextRestartStep(now base.Instant) (RestartStep, *metapb.RestartTarget) {
	r, target := &n.restart, n.targets.GetRestart()
	isPermitted := target != nil && base.Incarnation(target.Incarnation) == n.incarnation && now <= r.permitUntil
	if !isPermitted || r.running != NoStep {
		return NoStep, nil
	}
	r.running = HandOver
	if now < r.handedOverUntil {
		r.running = Stop
	}
	return r.running, target
}

// OnHandedOver ends the step HandOver, whether or not all shards have found a successor.
func (n *Node) OnHandedOver(now base.Instant) {
	n.restart.running = NoStep
	n.restart.handedOverUntil = now.Add(maxHandOverAge)
}

// OnRestartFailed ends either step, if the node cannot restart and keeps running. The caller must report the failure,
// or the restart is ordered again.
func (n *Node) OnRestartFailed() { n.restart = restartProgress{} }

// HandingOver reports whether the step HandOver is running. The caller must end that step if it makes no progress, so
// the node reports it as progress, and it does not count against the rollout's deadline.
func (n *Node) HandingOver() bool { return n.restart.running == HandOver }

// Restarting reports whether the step Stop has started.
func (n *Node) Restarting() bool { return n.restart.running == Stop }
