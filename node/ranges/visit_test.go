package ranges

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/change"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/load"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

func TestFailingVisitsPauseLonger(t *testing.T) {
	c := &Controller{cfg: Config{Logger: slog.New(slog.DiscardHandler)}, ctx: t.Context()}
	s := &state{}
	for i, want := range []time.Duration{1, 2, 4, 8, 16, 32, 64} {
		if got := c.nextVisitDelay(7, s, false, errTest); got != want*base.ReconcileInterval {
			t.Errorf("failed visit %d: got a pause of %s, want %s", i+1, got, want*base.ReconcileInterval)
		}
	}
	for range 100 {
		if got := c.nextVisitDelay(7, s, false, errTest); got != maxPause {
			t.Fatalf("after many failed visits: got a pause of %s, want %s", got, maxPause)
		}
	}
	if got := c.nextVisitDelay(7, s, false, nil); got != base.ReconcileInterval {
		t.Errorf("successful visit with work left: got a pause of %s, want %s", got, base.ReconcileInterval)
	}
	if got := c.nextVisitDelay(7, s, false, errTest); got != base.ReconcileInterval {
		t.Errorf("failed visit after a successful one: got a pause of %s, want %s", got, base.ReconcileInterval)
	}
	s.lastStep = time.Now()
	if got := c.nextVisitDelay(7, s, false, nil); got != stepInterval {
		t.Errorf("visit just after a step: got a pause of %s, want %s", got, stepInterval)
	}
	if got := c.nextVisitDelay(7, s, true, nil); got != noWork {
		t.Errorf("visit without work left: got a pause of %s, want none", got)
	}
}

// withoutMajority adds voters on n2 and n3, which do not exist.
func withoutMajority(d *metapb.RangeDescriptor) {
	for n := uint64(2); n <= 3; n++ {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: n,
			NodeId:    n,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
		d.NextReplicaId = n + 1
	}
}

// After a split, the sizes of both parts are checked. After a failed split, the range pauses first.
func TestSplitLargeRange(t *testing.T) {
	const id = base.RangeID(200)
	for name, sysIsUp := range map[string]bool{"sys is up": true, "sys has no leader": false} {
		t.Run(name, func(t *testing.T) {
			ranges := append(store.FirstDescriptors(1), store.FirstDescriptor(id, 100, 1))
			if !sysIsUp {
				withoutMajority(ranges[2])
			}
			w := newStoppedWorld(t, Config{}, ranges...)
			w.controller.SetPolicies([]*metapb.PolicyRecord{{Placement: &metapb.PlacementPolicy{SplitBytes: 1}}})
			w.until("n1 leads the range", func() bool {
				st, _ := w.store.State(id)
				return st.Role == raftgroup.Leader
			})
			for _, key := range []string{"a", "b", "c", "d"} {
				w.put(id, key, string(make([]byte, 100_000)))
			}
			ctx := t.Context()
			if !sysIsUp {
				short, cancel := context.WithTimeout(ctx, 200*time.Millisecond) // sys has the counter of range ids
				defer cancel()
				ctx = short
			}
			w.controller.queue = newQueue() // discard the visits that are queued so far
			err := w.controller.checkSize(ctx, id)
			w.controller.queue.mu.Lock()
			queued := w.controller.queue.items[id] != nil
			w.controller.queue.mu.Unlock()
			if queued != sysIsUp || (err == nil) != sysIsUp {
				t.Errorf("got error %v, queued %t; want success %t, queued %[3]t", err, queued, sysIsUp)
			}
			if split := len(w.descriptor(id).End) > 0; split != sysIsUp {
				t.Errorf("got %s, want it split: %t", desc.Format(w.descriptor(id)), sysIsUp)
			}
		})
	}
}

// The message must appear even if splitHot never sees the first hot window, whose visit may have failed or been
// replaced by a later one.
func TestUnsplittableHotRangeIsLoggedOnce(t *testing.T) {
	var out strings.Builder
	c := &Controller{cfg: Config{Logger: slog.New(slog.NewTextHandler(&out, nil))}, ctx: t.Context()}
	s := &state{}
	for window := 2; window < 5; window++ {
		c.splitHot(t.Context(), s, store.HotRange{
			Descriptor:  store.FirstDescriptor(200, 100, 1),
			Observation: load.Observation{Windows: window},
		})
	}
	if n := strings.Count(out.String(), "hot range not split"); n != 1 {
		t.Errorf("got %d messages, want 1:\n%s", n, out.String())
	}
}

// Visits of clients' ranges hang, because `meta`, which lists them, has lost its majority.
func TestSysIsRepairedWhileOtherVisitsHang(t *testing.T) {
	const first, clients = base.RangeID(100), 2 * workers
	ranges := store.FirstDescriptors(1)
	for id := range base.RangeID(clients) {
		ranges = append(ranges, store.FirstDescriptor(first+id, base.FirstFreeID+base.KeyspaceID(id), 1))
	}
	w := newStoppedWorld(t, Config{}, ranges...)
	w.until("n1 leads all ranges", func() bool { n, _ := w.store.Leaders(); return n == len(ranges) })
	w.start()
	w.until("all ranges are published", func() bool { return w.visits(func(*item) bool { return true }) == 0 })
	w.addVoter(base.RangeMeta, 2)

	assign := func(id base.RangeID) {
		t.Helper()
		resp := w.controller.assign(id, &kvpb.Assignment{
			Scheduler:          1,
			Seq:                1,
			ExpectedGeneration: w.descriptor(id).Generation,
			Voters:             []uint64{1, 2},
			TimeoutMicros:      6e7,
		})
		if resp.Refused != "" {
			t.Fatalf("assignment for %s: got refusal %q", id, resp.Refused)
		}
	}
	for id := range base.RangeID(clients) {
		assign(first + id)
	}
	hanging := func() int { return w.visits(func(it *item) bool { return it.visiting && !it.urgent }) }
	w.until("all workers for clients' ranges hang", func() bool { return hanging() == workers-urgentWorkers })
	assign(base.RangeSys)
	w.until("sys has a replica on n2", func() bool { return desc.ReplicaOn(w.descriptor(base.RangeSys), 2) != nil })
	if n := hanging(); n == 0 {
		t.Error("sys got its replica only after the other visits had ended")
	}
}

// visits counts the ranges in the Controller's queue for which f returns true.
func (w *world) visits(f func(*item) bool) (n int) {
	w.controller.queue.mu.Lock()
	defer w.controller.queue.mu.Unlock()
	for _, it := range w.controller.queue.items {
		if f(it) {
			n++
		}
	}
	return n
}

// addVoter makes a node a voter of a range although it has no replica yet. With one other voter, the range then has no
// majority.
func (w *world) addVoter(id base.RangeID, node base.NodeID) {
	w.t.Helper()
	change := func(next func(*metapb.RangeDescriptor) (*metapb.RangeDescriptor, error)) {
		w.t.Helper()
		now := w.descriptor(id)
		to, err := next(now)
		must(w.t, err)
		cmd, conf, err := apply.Change(now, to)
		must(w.t, err)
		data, err := proto.Marshal(cmd)
		must(w.t, err)
		_, err = w.store.Propose(w.t.Context(), raftgroup.Proposal{Range: id, Data: data, Change: conf})
		must(w.t, err)
	}
	change(func(d *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) { return desc.AddLearner(d, node) })
	change(func(d *metapb.RangeDescriptor) (*metapb.RangeDescriptor, error) {
		return desc.Promote(d, base.ReplicaID(desc.ReplicaOn(d, node).ReplicaId))
	})
}

// A node leads very many ranges over the months, so state that is kept for removed ranges would leak.
func TestControllerForgetsRemovedRanges(t *testing.T) {
	w := newWorld(t)
	if resp := w.assign(1, 1, time.Hour, 1, 2); resp.Refused != "" {
		t.Fatalf("assignment: got refusal %q", resp.Refused)
	}
	w.until("a replica lags", func() bool {
		w.controller.mu.Lock()
		defer w.controller.mu.Unlock()
		_, ok := w.controller.lagging[base.RangeDefault]
		return ok
	})
	w.controller.align(w.descriptor(base.RangeDefault), change.GoalOf(w.descriptor(base.RangeDefault)))
	w.store.RemoveReplica(base.RangeDefault)
	w.until("nothing is left of the range", func() bool {
		w.controller.mu.Lock()
		defer w.controller.mu.Unlock()
		_, state := w.controller.states[base.RangeDefault]
		_, lagging := w.controller.lagging[base.RangeDefault]
		_, aligned := w.controller.alignments[base.RangeDefault]
		_, assigned := w.controller.assignments[base.RangeDefault]
		return !state && !lagging && !aligned && !assigned
	})
}

// A range that was cut off during the drop keeps its leader and does not publish itself again, so only the tombstone
// can delete it. A keyspace that merely lacks a record must not be deleted.
func TestPartitionedRangeIsDeletedByTombstone(t *testing.T) {
	const dropped, other = base.RangeID(200), base.RangeID(201)
	w := newStoppedWorld(t, Config{}, append(store.FirstDescriptors(1),
		store.FirstDescriptor(dropped, 100, 1), store.FirstDescriptor(other, 101, 1))...)
	w.until("n1 leads all ranges", func() bool { leaders, _ := w.store.Leaders(); return leaders == 6 })
	for _, d := range store.FirstDescriptors(1) {
		must(t, w.controller.publish(t.Context(), &state{}, d))
	}
	var txn sysrecords.Txn
	txn.Put(sysrecords.TombstoneKey(100), nil)
	_, err := txn.Commit(t.Context(), w.controller.router)
	must(t, err)
	setNode := func(state metapb.NodeState) { // n2 never answers
		var txn sysrecords.Txn
		txn.PutMessage(sysrecords.NodeKey(2), &metapb.NodeRecord{NodeId: 2, State: state})
		_, err := txn.Commit(t.Context(), w.controller.router)
		must(t, err)
	}
	clean := purgeReports{}
	collect := func(when string, want int) {
		t.Helper()
		collectErr := w.controller.collectTombstones(clean)
		if got, err := sysrecords.Tombstones(t.Context(), w.controller.router); err != nil || len(got) != want {
			t.Fatalf("%s: got tombstones %v, errors %v and %v; want %d", when, got, collectErr, err, want)
		}
	}
	collect("before the replica is known to be gone", 1)
	w.until("the replica is removed", func() bool { return !w.store.Has(dropped) })
	setNode(metapb.NodeState_NODE_STATE_FAILED)
	collect("while a member is down", 1)

	const late = base.RangeID(202)
	must(t, w.store.CreateReplicas(store.FirstDescriptor(late, 100, 1)))
	w.until("the late replica runs", func() bool { _, ok := w.store.State(late); return ok })
	setNode(metapb.NodeState_NODE_STATE_LEFT)
	collect("after a replica has arrived at a node that was clean", 1)
	w.until("the late replica is removed", func() bool { return !w.store.Has(late) })
	collect("when no member has a replica", 0)
	w.put(other, "still", "here")
}
