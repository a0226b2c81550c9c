package rollout

import (
	"time"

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
	HandOver             // hand over the shards, and then call OnHandedOver or OnRestartPostponed
	Stop                 // stop the node, and start it again
)

// restartProgress is how far a node has come with a restart.
type restartProgress struct {
	running     RestartStep  // the step that has started and not ended
	permitUntil base.Instant // when the permit in the targets expires
	operation   uint64       // for which the last step has started
	// handedOverUntil is when the last hand-over is too old to rely on, because the node may lead again. It is 0
	// without a hand-over.
	handedOverUntil base.Instant

	failure handOverFailure
}

// handOverFailure describes the last hand-over, if it has left a shard that must not fail over.
type handOverFailure struct {
	reason  string
	pause   time.Duration
	retryAt base.Instant
}

// NextRestartStep starts the next step of a restart, if one is due, and returns it with its target. Call it after
// Accept and OnHandedOver. It returns Stop only once, unless that step fails.
func (n *Node) NextRestartStep(now base.Instant) (RestartStep, *metapb.RestartTarget) {
	r, target := &n.restart, n.targets.GetRestart()
	isPermitted := target != nil && base.Incarnation(target.Incarnation) == n.incarnation && now <= r.permitUntil
	if !isPermitted || r.running != NoStep {
		return NoStep, nil
	}
	if target.OpId != r.operation {
		r.operation = target.OpId
		r.failure = handOverFailure{}
	}
	if now < r.failure.retryAt {
		return NoStep, nil
	}
	r.running = HandOver
	if now < r.handedOverUntil {
		r.running = Stop
	}
	return r.running, target
}

// OnHandedOver ends the step HandOver, if the shards that the node still leads can lose nothing in a failover.
func (n *Node) OnHandedOver(now base.Instant) {
	n.restart.running = NoStep
	n.restart.handedOverUntil = now.Add(maxHandOverAge)
	n.restart.failure = handOverFailure{}
}

// OnRestartPostponed ends either step, if the node must not stop for the given reason. The step HandOver is repeated
// after a pause that grows, because each attempt can interrupt the writes of clients.
func (n *Node) OnRestartPostponed(now base.Instant, reason string) {
	r := &n.restart
	pause := base.Backoff{Min: minHandOverPause, Max: maxHandOverPause}.Next(r.failure.pause)
	r.running = NoStep
	r.handedOverUntil = 0
	r.failure = handOverFailure{reason: reason, pause: pause, retryAt: now.Add(pause)}
}

// RestartObstacle returns the reason of OnRestartPostponed, or "" if the last hand-over has not ended that way.
func (n *Node) RestartObstacle() string { return n.restart.failure.reason }

// OnRestartFailed ends either step, if the node cannot restart and keeps running. The caller must report the failure,
// or the restart is ordered again.
func (n *Node) OnRestartFailed() { n.restart = restartProgress{} }

// HandingOver reports whether the step HandOver is running, and is no repetition after a failure. The caller must end
// that step if it makes no progress, so the node reports it as progress, and it does not count against the rollout's
// deadline.
func (n *Node) HandingOver() bool { return n.restart.running == HandOver && n.RestartObstacle() == "" }

// Restarting reports whether the step Stop has started.
func (n *Node) Restarting() bool { return n.restart.running == Stop }
