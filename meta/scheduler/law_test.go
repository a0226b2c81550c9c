package scheduler_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/scheduler"
)

// laws checks the actions of the schedulers and their effects.
type laws struct {
	t       *rapid.T
	world   *world
	granted map[grant]base.Instant // until when, from the time of the request
	sent    map[grant]base.Instant
	last    map[assignmentKey]lastAssignment
}

type grant struct {
	scheduler int
	id        base.RangeID
	seq       uint64
	node      base.NodeID
}

type assignmentKey struct {
	scheduler int
	id        base.RangeID
}

type lastAssignment struct {
	seq    uint64
	sentAt base.Instant
	end    bool // done, or no longer followed by any leader
}

func watchLaws(t *rapid.T, w *world) {
	l := &laws{
		t:       t,
		world:   w,
		granted: make(map[grant]base.Instant),
		sent:    make(map[grant]base.Instant),
		last:    make(map[assignmentKey]lastAssignment),
	}
	w.watch = watch{action: l.action, event: l.event, answer: l.answer, step: l.step}
}

func (l *laws) action(by int, a scheduler.Action) {
	switch {
	case a.Reserve != nil && !a.Reserve.Release:
		l.sent[grant{by, a.Range, a.Seq, a.Node}] = l.world.now
	case a.Assign != nil && a.Assign.Withdraw:
		last := l.last[assignmentKey{by, a.Range}]
		if last.seq != a.Seq {
			l.t.Fatalf("%s: assignment %d is withdrawn, but the last one was %d", a.Range, a.Seq, last.seq)
		}
		last.end = false // until a leader confirms it
		l.last[assignmentKey{by, a.Range}] = last
	case a.Assign != nil:
		l.reserved(by, a)
		key := assignmentKey{by, a.Range}
		if last := l.last[key]; last.seq != 0 && last.seq != a.Seq && !last.end &&
			l.world.now.Sub(last.sentAt) < change.AssignTimeout {
			l.t.Fatalf("%s: assignment %d, while %d, sent %s ago, may still be followed",
				a.Range, a.Seq, last.seq, l.world.now.Sub(last.sentAt))
		}
		l.last[key] = lastAssignment{seq: a.Seq, sentAt: l.world.now}
	}
}

// reserved verifies that an assignment only adds replicas on nodes with a valid reservation.
func (l *laws) reserved(by int, a scheduler.Action) {
	for _, n := range a.Assign.Voters {
		if desc.ReplicaOn(a.Descriptor, base.NodeID(n)) != nil {
			continue
		}
		if until, ok := l.granted[grant{by, a.Range, a.Seq, base.NodeID(n)}]; !ok || l.world.now >= until {
			l.t.Fatalf("%s is assigned to n%d without a reservation: %v", a.Range, n, a.Assign)
		}
	}
}

func (l *laws) answer(by int, a scheduler.Action, m *kvpb.ReserveResponse) {
	key := grant{by, a.Range, a.Seq, a.Node}
	delete(l.granted, key)
	if m.Granted {
		l.granted[key] = l.sent[key].Add(scheduler.ReserveTimeout)
	}
}

func (l *laws) event(by int, e scheduler.Event) {
	key := assignmentKey{by, e.Range}
	last := l.last[key]
	stale := l.world.ranges[e.Range] != nil && l.world.ranges[e.Range].desc.Generation > uint64(e.Generation)
	if last.seq == e.Seq &&
		(e.Kind == scheduler.Done || e.Kind == scheduler.Withdrawn || e.Kind == scheduler.Abandoned && stale) {
		last.end = true
		l.last[key] = last
	}
}

// step verifies that the live replicas keep a quorum in each configuration.
func (l *laws) step(r *modelRange, before *metapb.RangeDescriptor) {
	if l.world.quorum(before) && !l.world.quorum(r.desc) {
		l.t.Fatalf("%s had a quorum, %s has none", desc.Format(before), desc.Format(r.desc))
	}
	if _, err := desc.Check(before, r.desc); err != nil {
		l.t.Fatal(err)
	}
}

func descriptor(id uint64, on ...uint64) *metapb.RangeDescriptor {
	d := &metapb.RangeDescriptor{
		RangeId:       id,
		KeyspaceId:    100,
		Generation:    1,
		NextReplicaId: uint64(len(on)) + 1,
		Start:         fmt.Appendf(nil, "k%03d", id),
		End:           fmt.Appendf(nil, "k%03d", id+1),
	}
	for i, n := range on {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: uint64(i) + 1,
			NodeId:    n,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	return d
}

// TestSchedulersConvergeUnderFaults: messages are lost, duplicated and delayed, schedulers fail or have outdated
// information, and nodes fail and change their states. No assignment adds a replica without a reservation, a range
// never has two valid assignments of one scheduler, and no range loses its quorum. Afterwards, all replicas reach valid
// nodes, and no decision is left.
func TestSchedulersConvergeUnderFaults(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		nodes := rapid.IntRange(4, 7).Draw(t, "nodes")
		w := newWorld(rapid.Uint64().Draw(t, "seed"), nodes)
		for id := range rapid.IntRange(1, 6).Draw(t, "ranges") {
			on := rapid.Permutation([]uint64{1, 2, 3, 4}).Draw(t, "on")[:3]
			w.addRange(descriptor(uint64(1000+id), on...))
		}
		watchLaws(t, w)
		w.loss = rapid.SampledFrom([]int64{0, 10, 40}).Draw(t, "loss")
		w.stale = rapid.IntRange(0, 10).Draw(t, "stale")
		w.scheduler(0)
		if rapid.Bool().Draw(t, "two") {
			w.scheduler(1)
		}
		for range rapid.IntRange(0, 12).Draw(t, "events") {
			w.fault(t)
			w.run(time.Duration(rapid.IntRange(1, 80).Draw(t, "for")) * 100 * time.Millisecond)
		}
		w.heal()
		for range 60 {
			if w.placed() == "" {
				return
			}
			w.run(10 * time.Second)
		}
		t.Fatalf("decisions do not end: %s\n%s", w.placed(), w.log.String())
	})
}

// fault causes a random event. At most one node is down at a time, because the planner handles multiple failures.
func (w *world) fault(t *rapid.T) {
	id := base.NodeID(rapid.IntRange(1, len(w.nodes)).Draw(t, "node"))
	h := w.nodes[id]
	switch rapid.IntRange(0, 8).Draw(t, "what") {
	case 0:
		w.scheduler(rapid.IntRange(0, len(w.schedulers)-1).Draw(t, "scheduler"))
	case 1:
		for _, o := range w.nodes {
			o.down = false
		}
		h.down = true
	case 2:
		h.down = false
	case 3:
		h.set(func(r *metapb.NodeRecord) { r.Cordoned = !r.Cordoned })
	case 4:
		leaving := 0
		for _, o := range w.nodes {
			if o.record.State == metapb.NodeState_NODE_STATE_LEAVING {
				leaving++
			}
		}
		if h.record.State == metapb.NodeState_NODE_STATE_ACTIVE && len(w.nodes)-leaving > 4 {
			h.set(func(r *metapb.NodeRecord) { r.State = metapb.NodeState_NODE_STATE_LEAVING })
		}
	case 5:
		h.rejectReason = rapid.SampledFrom([]string{"", "its disk is full"}).Draw(t, "against")
	case 6: // another change of the range, such as a split or merge
		r := w.ranges[base.RangeID(1000+rapid.IntRange(0, len(w.ranges)-1).Draw(t, "range"))]
		r.desc = clone(r.desc)
		r.desc.Generation++
	case 7:
		r := uint64(1000 + rapid.IntRange(0, len(w.ranges)-1).Draw(t, "range"))
		on := rapid.Permutation([]uint64{1, 2, 3, 4}).Draw(t, "wanted")[:3]
		slices.Sort(on)
		w.ops = []*metapb.Operation{
			{
				OpId:    uint64(w.now),
				Kind:    metapb.OperationKind_OPERATION_KIND_RELOCATE,
				RangeId: r,
				Voters:  on,
				Leader:  on[0],
				State:   metapb.OperationState_OPERATION_STATE_RUNNING,
			},
		}
	case 8:
		w.ops = nil
	}
}

func (h *host) set(f func(*metapb.NodeRecord)) {
	r := clone(h.record)
	f(r)
	h.record = r
}

// heal reverts what can be reverted; leaving nodes continue to leave. Schedulers that no longer lead an index range
// learn that.
func (w *world) heal() {
	w.loss, w.stale, w.ops, w.schedulers = 0, 0, nil, w.schedulers[:1]
	for _, h := range w.nodes {
		h.down, h.rejectReason = false, ""
		h.set(func(r *metapb.NodeRecord) { r.Cordoned = false })
	}
}

func clone[M proto.Message](m M) M { return proto.CloneOf(m) }
