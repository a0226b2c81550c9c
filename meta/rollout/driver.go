package rollout

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Driver carries out the rollouts on the leader of `sys`. Use a new one for each term. All of its state may be lost:
// its successor waits, measures and bakes again. It is not safe for concurrent use.
type Driver struct {
	state     *State // nil before the first SetState
	heard     map[uint64]heartbeat
	listening base.Instant // since when it has received heartbeats without a gap
	last      base.Instant // of the last heartbeat from any node
	rollouts  map[uint64]*memory
	timers    map[string]timer // times to live, by document
	upgraded  timer            // since when Finalize would succeed
}

type heartbeat struct {
	*metapb.HeartbeatRequest
	at base.Instant
}

// timer is the time since which a record has had a value.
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

// memory is what the driver knows about one generation of a rollout's record.
type memory struct {
	generation uint64
	revision   int64        // at which it read the record. Reports from before say nothing about it
	since      base.Instant // when it read it, or the driver last stalled
	progress   base.Instant // from which the deadline counts
	inForce    int          // most nodes of the batch that had their target in force
	asked      uint64       // the last node that got a permit
	late       []uint64     // nodes of the batch that have missed the deadline of a rollback; sorted
	notBefore  base.Instant // of the next reservation
	permit     permit
	window     window
	scores     map[uint64]*score
	waiting    string
}

// permit allows one node to restart, for a moment after that was found safe.
type permit struct {
	node   uint64
	target *metapb.RestartTarget
	until  base.Instant
}

// NewDriver returns a driver that has heard from no node.
func NewDriver(now base.Instant) *Driver {
	return &Driver{heard: map[uint64]heartbeat{}, listening: now, last: now}
}

// SetState replaces the records. They must have been read linearizably, and later than the previous ones.
func (d *Driver) SetState(now base.Instant, s *State) {
	d.state = s
	maps.DeleteFunc(d.heard, func(id uint64, _ heartbeat) bool { return s.member(id) == nil })
	for _, n := range s.Members() {
		// It has just announced itself, or the driver is new.
		if old, ok := d.heard[n.NodeId]; !ok || old.Incarnation < n.Incarnation {
			d.heard[n.NodeId] = heartbeat{&metapb.HeartbeatRequest{NodeId: n.NodeId, Incarnation: n.Incarnation}, now}
		}
	}
	rollouts := map[uint64]*memory{}
	for _, op := range s.Rollouts() {
		m := d.rollouts[op.OpId]
		if m == nil {
			m = &memory{}
		}
		if m.generation != op.Generation {
			*m = memory{
				generation: op.Generation,
				revision:   s.Revision,
				since:      now,
				progress:   now,
				notBefore:  m.notBefore,
				window:     newWindow(now),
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
		d.upgraded = d.upgraded.update(v.String(), now)
	} else {
		d.upgraded = timer{}
	}
}

// OnHeartbeat records a heartbeat, and returns the sender's targets, or nil if it does not know them yet. Neither may
// be modified afterwards.
func (d *Driver) OnHeartbeat(now base.Instant, h *metapb.HeartbeatRequest) *metapb.Targets {
	d.listen(now)
	d.last = now
	if old, ok := d.heard[h.NodeId]; !ok || h.Incarnation > old.Incarnation ||
		h.Incarnation == old.Incarnation && h.Seq > old.Seq {
		d.heard[h.NodeId] = heartbeat{h, now}
		for _, m := range d.rollouts {
			m.window.add(h)
		}
	}
	// A node that has just started cannot recognize the targets of a deposed driver as old, and could get a version
	// that was rolled back.
	if d.state == nil || len(d.rollouts) > 0 && d.state.member(h.NodeId).GetIncarnation() < h.Incarnation {
		return nil
	}
	return d.targets(now, h.NodeId)
}

// listen notices that the driver's own process has stalled or was cut off. Silence during that time says nothing about
// the nodes.
func (d *Driver) listen(now base.Instant) {
	if now.Sub(d.last) > deafAfter {
		d.listening = now
		for _, m := range d.rollouts {
			m.since, m.progress, m.window = now, now, newWindow(now)
		}
	}
}

// down reports whether a node has left, or has been silent for long.
func (d *Driver) down(now base.Instant, id uint64) bool {
	return d.state.member(id) == nil || now.Sub(max(d.heard[id].at, d.listening)) > downAfter
}

// report returns a node's last report if it is from its present start, and reflects the present generation of the
// rollout; otherwise nil.
func (d *Driver) report(m *memory, id uint64) *metapb.NodeReport {
	h := d.heard[id]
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
		told := has(op.Nodes, id) && r.Phase != reserved
		// Nodes that have passed, and the batch, get the new version. During a rollback the batch is among the passed
		// nodes, and gets the stable one.
		if r.Kind == config && has(r.Passed, id) != told {
			doc := t.Documents[slices.IndexFunc(t.Documents, func(t *metapb.DocumentTarget) bool {
				return t.Name == r.Document
			})]
			doc.Version, doc.OpId = r.To, op.OpId
		}
		if told && r.Phase == baking {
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

// NeedsSurvey reports whether Step would use its survey now, apart from Began. A survey asks all nodes about all
// ranges.
func (d *Driver) NeedsSurvey(now base.Instant) bool {
	return slices.ContainsFunc(d.state.Rollouts(), func(op *metapb.Operation) bool {
		r := op.Rollout
		settling := r.Phase == reserved && now.Sub(d.rollouts[op.OpId].since) < millis(r.Policy.SettleMillis)
		return op.State == running && !settling && (r.Phase != baking || r.Kind != config)
	})
}

// Timers is what has become due by the passing of time.
type Timers struct {
	Expired  []*metapb.Rollout // to start, because a time to live has passed
	Finalize bool
	Next     time.Duration // until the next timer is due; 0: there is none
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
	out.Finalize = due(d.upgraded, d.state.FinalizeAfter)
	return out
}
