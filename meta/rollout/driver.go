package rollout

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/operation"
)

// Driver carries out the rollouts on the leader of `sys`. Use a new Driver for each term. Its state is not stored: the
// next leader repeats the waits and measurements of the current phase. It is not safe for concurrent use.
type Driver struct {
	state          *State // nil before the first SetState
	heartbeats     map[uint64]heartbeat
	meters         map[source]meter
	listeningSince base.Instant // when heartbeats began to arrive without a gap
	lastHeartbeat  base.Instant // when the last heartbeat of any node arrived
	rollouts       map[uint64]*volatileState
	timers         map[string]timer // times to live, by document
	finalizable    timer            // how long Finalize has been possible
}

type heartbeat struct {
	*metapb.HeartbeatRequest
	receivedAt base.Instant
}

// timer measures how long a value has stayed the same.
type timer struct {
	value string
	since base.Instant
}

func (t timer) update(value string, now base.Instant) timer {
	if t.value != value {
		return timer{value, now}
	}
	return t
}

// volatileState is the driver's in-memory state for one rollout. It is reset whenever the rollout's record changes.
type volatileState struct {
	generation    uint64
	revision      int64        // the revision at which the record was read; older reports are ignored
	since         base.Instant // when the record was read, or the driver last stalled
	lastProgress  base.Instant // the policy's deadline counts from this time
	maxAtTarget   int          // the highest number of the batch's nodes that had reached their target
	lastPermitted uint64       // the last node that got a permit
	lateNodes     []uint64     // nodes that have missed the deadline of a rollback; sorted
	notBefore     base.Instant // no batch is reserved before this time
	permit        permit
	window        window
	windows       int // the number of windows that have ended
	scores        map[source]score
	waiting       string
}

// permit allows one node to restart. It expires shortly after the check that found the restart safe.
type permit struct {
	node   uint64
	target *metapb.RestartTarget
	until  base.Instant
}

// NewDriver returns a driver that has heard from no node.
func NewDriver(now base.Instant) *Driver {
	return &Driver{
		heartbeats:     map[uint64]heartbeat{},
		meters:         map[source]meter{},
		listeningSince: now,
		lastHeartbeat:  now,
	}
}

// SetState replaces the records. They must have been read linearizably, and later than the previous ones.
func (d *Driver) SetState(now base.Instant, s *State) {
	d.state = s
	maps.DeleteFunc(d.heartbeats, func(id uint64, _ heartbeat) bool { return s.member(id) == nil })
	maps.DeleteFunc(d.meters, func(from source, _ meter) bool { return s.member(from.node) == nil })
	for _, n := range s.Members() {
		// Count a node as heard from if it has just announced itself, or if the driver is new.
		if old, ok := d.heartbeats[n.NodeId]; !ok || old.Incarnation < n.Incarnation {
			d.heartbeats[n.NodeId] = heartbeat{
				&metapb.HeartbeatRequest{NodeId: n.NodeId, Incarnation: n.Incarnation},
				now,
			}
		}
	}
	rollouts := map[uint64]*volatileState{}
	for _, op := range s.Rollouts() {
		m := d.rollouts[op.OpId]
		if m == nil {
			m = &volatileState{}
		}
		if m.generation != op.Generation {
			*m = volatileState{
				generation:   op.Generation,
				revision:     s.Revision,
				since:        now,
				lastProgress: now,
				notBefore:    m.notBefore,
				window:       newWindow(now),
				scores:       map[source]score{},
			}
		}
		rollouts[op.OpId] = m
	}
	timers := map[string]timer{}
	for _, doc := range s.Documents {
		if doc.TtlMillis > 0 && d.rolloutOf(doc.Name) == nil {
			timers[doc.Name] = d.timers[doc.Name].update(fmt.Sprint(doc.Stable), now)
		}
	}
	d.rollouts, d.timers = rollouts, timers
	if v, err := Finalize(s); err == nil && v != s.Version {
		d.finalizable = d.finalizable.update(v.String(), now)
	} else {
		d.finalizable = timer{}
	}
}

// OnHeartbeat records a heartbeat, and returns the sender's targets, or nil if the driver does not know them yet.
// Neither the heartbeat nor the targets may be modified afterwards.
func (d *Driver) OnHeartbeat(now base.Instant, h *metapb.HeartbeatRequest) *metapb.Targets {
	d.detectStall(now)
	d.lastHeartbeat = now
	if old, ok := d.heartbeats[h.NodeId]; !ok || h.Incarnation > old.Incarnation ||
		h.Incarnation == old.Incarnation && h.Seq > old.Seq {
		d.heartbeats[h.NodeId] = heartbeat{h, now}
		d.measure(now, h)
	}
	// During a rollout, answer a restarted node only once the records show its new incarnation, which proves that they
	// are recent. A deposed driver could otherwise send a version that was rolled back, and the node, which has no
	// earlier targets to compare with, would accept it.
	if d.state == nil || len(d.rollouts) > 0 && d.state.member(h.NodeId).GetIncarnation() < h.Incarnation {
		return nil
	}
	return d.targets(now, h.NodeId)
}

// detectStall restarts all timeouts if no heartbeat at all has arrived for a while. The driver's own process has then
// stalled or was cut off, so the silence says nothing about the other nodes.
func (d *Driver) detectStall(now base.Instant) {
	if now.Sub(d.lastHeartbeat) > staleAfter {
		d.listeningSince = now
		for _, m := range d.rollouts {
			m.since, m.lastProgress, m.window = now, now, newWindow(now)
		}
	}
}

// isDown reports whether a node has left, or has been silent for long.
func (d *Driver) isDown(now base.Instant, id uint64) bool {
	return d.state.member(id) == nil || now.Sub(max(d.heartbeats[id].receivedAt, d.listeningSince)) > downAfter
}

// currentReport returns a node's last report if it is from its present start, and reflects the present generation of
// the rollout; otherwise nil.
func (d *Driver) currentReport(m *volatileState, id uint64) *metapb.NodeReport {
	h := d.heartbeats[id]
	if n := d.state.member(id); n == nil || h.GetIncarnation() != n.Incarnation ||
		h.GetReport().GetRevision() < m.revision {
		return nil
	}
	return h.Report
}

// targets derives a node's targets from the records.
func (d *Driver) targets(now base.Instant, id uint64) *metapb.Targets {
	t := &metapb.Targets{Revision: d.state.Revision, ClusterVersion: d.state.Version.String()}
	for _, doc := range d.state.Documents {
		t.Documents = append(t.Documents, &metapb.DocumentTarget{
			Name:     doc.Name,
			Version:  doc.Stable,
			Features: doc.Features,
		})
	}
	for _, op := range d.state.Rollouts() {
		r, m := op.Rollout, d.rollouts[op.OpId]
		t.Rollouts = append(t.Rollouts, &metapb.RolloutProgress{
			OpId:       op.OpId,
			Generation: op.Generation,
			Waiting:    m.waiting,
		})
		inBatch := has(op.Nodes, id) && r.Phase != reserved
		// A node gets the new version if it has passed, or is in the current batch. If both are true, the node is being
		// rolled back, and gets the stable version.
		if r.Kind == config && has(r.Passed, id) != inBatch {
			doc := t.Documents[slices.IndexFunc(t.Documents, func(t *metapb.DocumentTarget) bool {
				return t.Name == r.Document
			})]
			doc.Version, doc.OpId = r.To, op.OpId
		}
		if inBatch && r.Phase == baking {
			t.Checks = r.Policy.Checks
		}
		if m.permit.node == id && now < m.permit.until {
			t.Restart = m.permit.target
		}
	}
	return t
}

// rolloutOf returns the active rollout of a document, or nil.
func (d *Driver) rolloutOf(document string) *metapb.Operation {
	for _, op := range d.state.Rollouts() {
		if op.Rollout.Kind == config && op.Rollout.Document == document {
			return op
		}
	}
	return nil
}

// NeedsSurvey reports whether the next Step needs a full Survey, which is expensive because it asks all nodes about all
// ranges. Otherwise Step calls only the Survey's Began.
func (d *Driver) NeedsSurvey(now base.Instant, nowMicros int64) bool {
	isClosed := d.state.Window.ClosedUntil(time.UnixMicro(nowMicros)).After(time.UnixMicro(nowMicros).Add(surveyLead))
	return slices.ContainsFunc(d.state.Rollouts(), func(op *metapb.Operation) bool {
		if isClosed && operation.AwaitsWindow(op) {
			return false
		}
		r, m := op.Rollout, d.rollouts[op.OpId]
		settling := r.Phase == reserved && now.Sub(m.since) < millis(r.Policy.SettleMillis)
		return op.State == running && !settling && (r.Phase != baking || r.Kind != config || m.mayLackRequests(r))
	})
}

// Timers lists the actions whose timers have expired.
type Timers struct {
	Expired  []*metapb.Rollout // rollouts to start, which revert documents whose time to live has passed
	Finalize bool              // the cluster version should be finalized
	Next     time.Duration     // until the next timer is due; 0: there is none
}

// Timers returns what is due. All timers are durations on this driver's monotonic clock, so no wall clock can shorten
// them. The next driver starts them again.
func (d *Driver) Timers(now base.Instant) (out Timers) {
	due := func(t timer, after time.Duration) bool {
		left := after - now.Sub(t.since)
		if t.value == "" || after == 0 {
			return false
		}
		if left > 0 && (out.Next == 0 || left < out.Next) {
			out.Next = left
		}
		return left <= 0
	}
	for _, doc := range d.state.Documents {
		if due(d.timers[doc.Name], millis(doc.TtlMillis)) {
			out.Expired = append(out.Expired, &metapb.Rollout{
				Kind:     config,
				Document: doc.Name,
				From:     doc.Stable,
				To:       doc.Previous,
				Policy:   doc.Policy,
				Reason:   fmt.Sprintf("v%d has expired after %s", doc.Stable, millis(doc.TtlMillis)),
			})
		}
	}
	out.Finalize = due(d.finalizable, d.state.FinalizeAfter)
	return out
}
