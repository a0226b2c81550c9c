package store

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/engine/enginetest"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

// newHealthyCluster returns a cluster with leaders and without faults.
func newHealthyCluster(t *testing.T, disk func(base.NodeID) simDisk) (*simCluster, *client) {
	c := newSimCluster(t, 1, disk)
	c.heal(3 * time.Second)
	return c, newClient(c)
}

// others returns the nodes other than l.
func (c *simCluster) others(l *simNode) (out []*simNode) {
	for _, n := range c.nodes {
		if n != l {
			out = append(out, n)
		}
	}
	return out
}

// A lease ends by the clock alone, even if the process was paused and its loop has not noticed anything yet.
func TestLeaseEndsWithoutStepOfLoop(t *testing.T) {
	c, id := newSteppedCluster(t, 1 /* ranges */), base.RangeID(singleKeyDescriptor(0).RangeId)
	s := c.stores[c.leaders[id]]
	lease, held := s.Lease(id)
	if !held {
		t.Fatal("the leader has no lease")
	}
	end := lease.Until()
	for _, now := range []base.Instant{end - 1, end} {
		c.now = now
		_, held := s.Lease(id)
		if want := now < end; held != want || lease.Valid() != want {
			t.Errorf("%s before the end: got held %t and valid %t, want %t", end.Sub(now), held, lease.Valid(), want)
		}
	}
}

// Followers do not acknowledge entries before they are durable.
func TestFollowerAcknowledgesDurableEntries(t *testing.T) {
	c, cl := newHealthyCluster(t, mem)
	c.check = true
	l := c.leader(base.RangeDefault)
	f := c.others(l)
	for _, n := range f {
		n.holdSync = true
	}
	pass := func() {
		for range 10 {
			for len(c.wire) > 0 {
				c.deliver(0, false)
			}
			for _, n := range c.nodes {
				n.step()
			}
		}
	}
	cl.put(l, base.RangeDefault)
	pass()
	if cl.outcomes[0] != 0 || len(f[0].worker().syncer.queue) == 0 {
		t.Fatalf("both followers' disks stalled: got %d acknowledged writes, want 0", cl.outcomes[0])
	}
	before := c.checked
	f[0].holdSync = false
	f[0].sync()
	pass()
	if cl.outcomes[0] != 1 || c.checked == before {
		t.Fatalf("one follower's disk stalled: got %d acknowledged writes after %d responses, want 1",
			cl.outcomes[0], c.checked-before)
	}
}

// The leader does not count its own entries before they are durable.
func TestLeaderCommitsDurableEntries(t *testing.T) {
	c, cl := newHealthyCluster(t, mem)
	l := c.leader(base.RangeDefault)
	l.holdSync = true
	c.others(l)[0].holdSync = true
	cl.put(l, base.RangeDefault)
	for range 10 {
		for len(c.wire) > 0 {
			c.deliver(0, false)
		}
		for _, n := range c.nodes {
			n.step()
		}
	}
	if cl.outcomes[0] != 0 {
		t.Fatal("write acknowledged with two of three disks stalled")
	}
	l.sync()
	l.step()
	if cl.outcomes[0] != 1 {
		t.Fatal("write not acknowledged with one of three disks stalled")
	}
}

// The hard state, the deletion of a replaced suffix and the replica id are written in one synced batch.
func TestAppendIsOneBatch(t *testing.T) {
	eng := engine.NewMem()
	cache, err := newEntryCache(1 << 20)
	must(t, err)
	defer cache.close()
	a := &appender{eng: eng, hardStates: map[base.RangeID]termVote{}}
	store := &logStore{eng: eng, cache: cache}
	write := func(wantSync bool, aps ...raftgroup.Append) {
		t.Helper()
		b := eng.NewBatch()
		sync, err := a.write(b, aps)
		must(t, err)
		if sync != wantSync {
			t.Errorf("append %v: got sync %t, want %t", aps, sync, wantSync)
		}
		must(t, b.CommitNoSync())
	}
	entries := func(term, from, to uint64) (out []*raftpb.Entry) {
		for i := from; i <= to; i++ {
			out = append(out, &raftpb.Entry{
				Index: new(i),
				Term:  new(term),
				Type:  raftpb.EntryNormal.Enum(),
				Data:  fmt.Append(nil, i),
			})
		}
		return out
	}
	hard := func(term, vote, commit uint64) *raftpb.HardState {
		return &raftpb.HardState{Term: new(term), Vote: new(vote), Commit: new(commit)}
	}
	moved := eng.NewBatch() // as from an expired segment
	must(t, a.writeEntries(moved, 7, entries(5, 1, 5)))
	must(t, commitSync(moved))
	write(true,
		raftgroup.Append{Range: 7, ReplicaID: 3, HardState: hard(5, 1, 0)},
		raftgroup.Append{Range: 8, ReplicaID: 2, HardState: hard(2, 2, 0)})
	write(false, raftgroup.Append{Range: 7, HardState: hard(5, 1, 2)}) // only a commit index
	write(true, raftgroup.Append{Range: 7, HardState: hard(6, 2, 2), Entries: entries(6, 3, 3), OldLast: 5})
	write(false, raftgroup.Append{Range: 7, Truncate: &raftgroup.TruncatedState{Index: 2, Term: 5}})
	write(true, raftgroup.Append{Range: 7, HardState: hard(6, 3, 2)}) // another vote
	want := []string{
		"{0 0 <nil> {0 0} 0}", "{3 0 5.1.0 {0 0} 5}", "{3 0 5.1.0 {0 0} 5}",
		"{3 0 6.2.0 {0 0} 2}", "{3 0 6.2.0 {2 5} 2}", "{3 0 6.3.0 {2 5} 2}",
	}
	if eng.Unsynced() != len(want)-1 {
		t.Fatalf("got %d batches, want %d", eng.Unsynced(), len(want)-1)
	}
	for k, w := range want {
		l, err := (&logStore{eng: eng.Crash(k), cache: cache}).Load(7)
		must(t, err)
		hs := "<nil>"
		if h := l.HardState; h != nil {
			hs = fmt.Sprintf("%d.%d.%d", h.GetTerm(), h.GetVote(), h.GetCommit())
		}
		if got := fmt.Sprintf("{%d %d %s %v %d}", l.ReplicaID, l.Tombstone, hs, l.Truncated, l.LastIndex); got != w {
			t.Errorf("after %d batches: got %s, want %s", k, got, w)
		}
	}
	write(true, raftgroup.Append{Range: 7, Destroy: 9})
	if l, err := store.Load(7); err != nil || l.ReplicaID != 0 || l.Tombstone != 9 || l.LastIndex != 0 {
		t.Errorf("destroyed replica: got %+v, error %v; want only the tombstone 9", l, err)
	}
	if l, err := store.Load(8); err != nil || l.ReplicaID != 2 {
		t.Errorf("other replica: got %+v, error %v; want id 2", l, err)
	}
}

// After a crash during the installation of a snapshot, the replica has either the old state or that of the snapshot.
func TestSnapshotInstallationIsAtomic(t *testing.T) {
	c, cl := newHealthyCluster(t, pebbleDisk(9))
	const id = base.RangeDefault
	l := c.leader(id)
	n := c.others(l)[0]
	n.crash(true)
	for range 30 {
		cl.put(l, id)
		cl.churn(l, id)
		c.healOnly(l, c.others(l)[1])
	}
	n.start()
	old, err := (&logStore{eng: n.eng, tails: n.worker().tails, cache: n.store.cache}).Load(id)
	must(t, err)
	disk := n.disk.(*pebbleOn).disk
	var mu sync.Mutex // compactions write to the disk in the background
	var images []*enginetest.Disk
	n.watch = func(on bool) {
		if !on {
			disk.BeforeWrite(nil)
			return
		}
		disk.BeforeWrite(func() {
			mu.Lock()
			defer mu.Unlock()
			for _, percent := range []int{0, 50, 100} {
				images = append(images, disk.Crash(percent))
			}
		})
	}
	c.heal(3 * time.Second)
	mu.Lock()
	defer mu.Unlock()
	if n.store.SnapshotStats().Installed == 0 || len(images) == 0 {
		t.Fatalf("got %+v with %d crash images, want an installed snapshot", n.store.SnapshotStats(), len(images))
	}
	seen := [2]int{}
	for i, img := range images {
		eng, err := img.Open()
		if err != nil {
			t.Fatalf("crash image %d: %v", i, err)
		}
		n.checkImage(eng, id)
		l, err := n.logsIn(eng).Load(id)
		must(t, err)
		installed := l.Truncated.Index > old.LastIndex
		if installed != (l.Applied > old.LastIndex) || l.ReplicaID != old.ReplicaID ||
			installed && (l.Truncated.Index != l.Applied || l.HardState.GetCommit() < l.Applied) {
			t.Fatalf("crash image %d: got %+v, want either the old state %+v or that of the snapshot", i, l, old)
		}
		if installed {
			seen[1]++
		} else {
			seen[0]++
		}
		must(t, eng.Close())
	}
	if seen[0] == 0 || seen[1] == 0 {
		t.Errorf("got %d crash images with the old state and %d with that of the snapshot, want some of both",
			seen[0], seen[1])
	}
	c.checkConsistency(cl)
}

// healOnly runs only some of the nodes, without faults, for a while.
func (c *simCluster) healOnly(nodes ...*simNode) {
	for range 20 {
		c.now = c.now.Add(5 * time.Millisecond)
		for len(c.wire) > 0 {
			c.deliver(0, false)
		}
		for _, n := range nodes {
			n.sync()
			n.apply()
			n.step()
		}
	}
}

// change proposes a new descriptor on the leader.
func (c *simCluster) change(l *simNode, to *metapb.RangeDescriptor, err error) {
	c.t.Helper()
	must(c.t, err)
	id := base.RangeID(to.RangeId)
	cmd, cc, err := apply.Change(l.store.View(id).Descriptor, to)
	must(c.t, err)
	l.store.Enqueue(raftgroup.Proposal{Range: id, Data: encode(c.t, cmd), Change: cc},
		c.now.Add(5*time.Second), func(_ proto.Message, err error) {
			if err != nil {
				c.t.Errorf("change to %s: %v", desc.Format(to), err)
			}
		})
}

// After a loss of power, the last voter must not wait for the vote of a replica that it has removed.
func TestLastVoterRemembersRemoval(t *testing.T) {
	c, _ := newHealthyCluster(t, mem)
	const id = base.RangeDefault
	l := c.leader(id)
	for _, n := range c.others(l) {
		d := l.store.View(id).Descriptor
		to, err := desc.RemoveVoter(d, base.ReplicaID(desc.ReplicaOn(d, n.id).ReplicaId))
		c.change(l, to, err)
		c.heal(time.Second)
	}
	disk := l.disk.(*memDisk)
	disk.eng = disk.eng.Crash(0)
	l.stop()
	c.heal(10 * time.Second)
	if c.leader(id) != l {
		t.Errorf("the range has no leader, and the replicas %s", desc.Format(l.store.View(id).Descriptor))
	}
}

// The batch that deletes a replica writes its tombstone. Messages for the old id then create no replica, even after a
// crash. One with a new id can be created.
func TestTombstonePreventsOldReplica(t *testing.T) {
	c, cl := newHealthyCluster(t, mem)
	const id = base.RangeDefault
	l := c.leader(id)
	n := c.others(l)[0]
	cl.put(l, id)
	c.heal(time.Second)
	old := base.ReplicaID(desc.ReplicaOn(l.store.View(id).Descriptor, n.id).ReplicaId)
	to, err := desc.RemoveVoter(l.store.View(id).Descriptor, old)
	c.change(l, to, err)
	c.heal(5 * time.Second)
	load := func(r engine.Engine) raftgroup.StoredReplica {
		ld, err := n.logsIn(r).Load(id)
		must(t, err)
		return ld
	}
	if ld := load(n.eng); ld.ReplicaID != 0 || ld.Tombstone <= old {
		t.Fatalf("removed replica: got %+v, want only a tombstone above %d", ld, old)
	}
	if got := load(n.eng).LastCommit; got.Replica != old || got.Index <= apply.InitialIndex || got.LogTerm != got.Term {
		t.Errorf("removed replica %d: got the last commit %+v, want its own, of the present term", old, got)
	}
	for _, s := range append(apply.Spans(to), keys.UnreplicatedSpan(id)) {
		it, err := n.eng.NewIter(engine.IterOptions{Lower: s.Start, Upper: s.End})
		must(t, err)
		if it.First() {
			t.Errorf("removed replica: got the key %s, want none", keys.Pretty(it.Key()))
		}
		must(t, it.Close())
	}
	for range 2 {
		frame, err := appendRaftMessage(nil, &raftgroup.Message{
			Range:       id,
			FromReplica: base.ReplicaID(l.id),
			ToReplica:   old,
			Raft: &raftpb.Message{
				Type: raftpb.MsgHeartbeat.Enum(),
				From: new(uint64(l.id)),
				To:   new(uint64(old)),
				Term: new(uint64(99)),
			},
		})
		must(t, err)
		must(t, n.store.HandleRaft(l.id, frame))
		n.step()
		if ld := load(n.eng); ld.ReplicaID != 0 || ld.Tombstone <= old || n.store.View(id) != nil {
			t.Fatalf("after a message for the removed replica: got %+v, want only a tombstone above %d", ld, old)
		}
		n.crash(false)
		n.start()
	}
	to, err = desc.AddLearner(to, n.id)
	c.change(l, to, err)
	c.heal(5 * time.Second)
	if v := n.store.View(id); v == nil || !desc.Equal(v.Descriptor, to) || n.store.SnapshotStats().Installed != 1 {
		t.Fatalf("new replica: got %+v, want %s from one snapshot", v, desc.Format(to))
	}
	c.checkConsistency(cl)
}

// While a new replica replaces an old one, entries of the old one may still be waiting to be applied, including its own
// removal. Their results do not affect the new replica.
func TestReplacedReplicaDoesNotAffectNewOne(t *testing.T) {
	c, cl := newHealthyCluster(t, mem)
	const id = base.RangeDefault
	l := c.leader(id)
	n := c.others(l)[0]
	n.holdApply = true
	for range 5 {
		cl.put(l, id)
	}
	pass := func(mute bool) { // mute: frames from n are lost
		for range 40 {
			c.now = c.now.Add(10 * time.Millisecond)
			for len(c.wire) > 0 {
				if mute && c.wire[0].from == n.id {
					c.wire = c.wire[1:]
					continue
				}
				c.deliver(0, false)
			}
			for _, x := range c.nodes {
				x.sendSnapshots()
				x.step()
			}
		}
	}
	pass(false)
	to, err := desc.RemoveVoter(l.store.View(id).Descriptor,
		base.ReplicaID(desc.ReplicaOn(l.store.View(id).Descriptor, n.id).ReplicaId))
	c.change(l, to, err)
	pass(true) // so that n does not learn of its removal
	if len(n.worker().applier.queue) == 0 {
		t.Fatal("the old replica has no entries to apply")
	}
	to, err = desc.AddLearner(to, n.id)
	c.change(l, to, err)
	pass(false)
	c.heal(3 * time.Second)
	if v := n.store.View(id); v == nil || !desc.Equal(v.Descriptor, to) {
		t.Fatalf("new replica: got %+v, want %s", v, desc.Format(to))
	}
	c.checkConsistency(cl)
}

// A write that may still be applied ends with an ambiguous result, never with a definite error.
func TestUnfinishedWriteIsAmbiguous(t *testing.T) {
	const id = base.RangeDefault
	for _, x := range []struct {
		name string
		end  func(c *simCluster, n *simNode)
		want error
	}{
		{"deadline", func(c *simCluster, n *simNode) { n.store.waiters.expire(c.now.Add(time.Minute)) }, errDeadline},
		{"stop", func(_ *simCluster, n *simNode) { n.down = true; n.store.Stop() }, base.ErrStopped},
	} {
		for _, stage := range []string{"in the mailbox", "in the log", "sent to followers"} {
			t.Run(x.name+" "+stage, func(t *testing.T) {
				c, cl := newHealthyCluster(t, mem)
				l := c.leader(id)
				l.holdSync = true
				var got []error
				cmd := &kvpb.Command{Body: &kvpb.Command_Put{Put: encode(t, &pb.PutRequest{Key: []byte("a")})}}
				cl.propose(l, id, cmd, func(_ proto.Message, err error) { got = append(got, err) })
				if stage != "in the mailbox" {
					l.step()
				}
				if stage == "sent to followers" {
					c.others(l)[0].holdApply = true
					l.sync()
					l.step()
				}
				reads := 0
				if x.name == "stop" {
					l.store.ReadIndex(id, c.now, func(_ proto.Message, err error) {
						reads++
						if !errors.Is(err, x.want) || errors.As(err, new(*base.Ambiguous)) {
							t.Errorf("read: got error %v, want %v", err, x.want)
						}
					})
				}
				x.end(c, l)
				if len(got) != 1 || !errors.As(got[0], new(*base.Ambiguous)) || !errors.Is(got[0], x.want) {
					t.Errorf("write: got results %v, want one Ambiguous because of %v", got, x.want)
				}
				if x.name == "stop" {
					if reads != 1 {
						t.Errorf("read: got %d results, want 1", reads)
					}
					cl.propose(l, id, cmd, func(_ proto.Message, err error) { got = append(got, err) })
					if len(got) != 2 || got[1] != base.ErrStopped {
						t.Errorf("write to a stopped store: got results %v, want one %v", got[1:], base.ErrStopped)
					}
				}
			})
		}
	}
}

// A node that does not lead refuses with a definite error, which names the leader if it is known.
func TestFollowerRefusesWrites(t *testing.T) {
	c, cl := newHealthyCluster(t, mem)
	l := c.leader(base.RangeDefault)
	n := c.others(l)[0]
	var got error
	cl.propose(n, base.RangeDefault, &kvpb.Command{}, func(_ proto.Message, err error) { got = err })
	n.step()
	var nl *base.NotLeader
	if !errors.As(got, &nl) || nl.HintNode != l.id {
		t.Errorf("write on a follower: got error %v, want NotLeader with a hint to %s", got, l.id)
	}
	cl.propose(n, 77, &kvpb.Command{}, func(_ proto.Message, err error) { got = err })
	n.step()
	if !errors.As(got, new(*base.RangeMoved)) {
		t.Errorf("write to a range without a local replica: got error %v, want RangeMoved", got)
	}
	if bytes.Contains(c.trace.Bytes(), []byte("!BADKEY")) || !strings.Contains(c.trace.String(), "applied") {
		t.Error("the trace is incomplete or malformed")
	}
}
