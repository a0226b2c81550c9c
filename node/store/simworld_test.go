package store

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"testing"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// simCluster runs three stores in one goroutine. Their loops, log stores, appenders, appliers and snapshots are the
// real ones; a seed determines the order of their steps. The test advances the clock, delivers frames, syncs batches
// and applies commands. All events are written to trace.
type simCluster struct {
	t                 testing.TB
	now               base.Instant
	rand              *base.Rand
	nodes             []*simNode
	wire              []simFrame
	trace             bytes.Buffer
	ranges            []base.RangeID
	sums              map[appliedAt]uint64 // checksum of the data at that index
	check             bool                 // check sent frames and crashes (simrules_test.go); requires engine.Mem
	checked, compared int                  // responses and crash images
	events, gaps      int                  // reported by all stores

}

type appliedAt struct {
	id    base.RangeID
	index uint64
}

type simFrame struct {
	from, to base.NodeID
	frame    []byte
}

// simDisk holds the data of a node across restarts.
type simDisk interface {
	open(testing.TB) engine.Engine
	// crash closes the engine and keeps a part of the unsynced batches, or all of them if only the process ends.
	crash(t testing.TB, r *base.Rand, all bool)
}

// memDisk uses engine.Mem.
type memDisk struct{ eng *engine.Mem }

func (d *memDisk) open(testing.TB) engine.Engine { return d.eng }

func (d *memDisk) crash(_ testing.TB, r *base.Rand, all bool) {
	keep := d.eng.Unsynced()
	if !all {
		keep = int(r.Int63n(int64(keep + 1)))
	}
	d.eng = d.eng.Crash(keep)
}

type simNode struct {
	cluster             *simCluster
	id                  base.NodeID
	disk                simDisk
	eng                 engine.Engine
	store               *Store
	incarnation         base.Incarnation
	down                bool
	holdSync, holdApply bool
	wake                base.Instant
	sends               []raftgroup.Message
	ready               []func()
	checkers            []*eventChecker // one for each start
	watch               func(bool)      // called before (true) and after the installation of a snapshot
}

func (n *simNode) worker() *worker { return n.store.workers[0] }

// newSimCluster starts a cluster with a replica of each range on each node.
func newSimCluster(t testing.TB, seed uint64, disk func(base.NodeID) simDisk) *simCluster {
	c := &simCluster{
		t: t, now: 1, rand: base.NewRand(seed), sums: map[appliedAt]uint64{},
		ranges: []base.RangeID{base.RangeSys, base.RangeDefault},
	}
	for id := base.NodeID(1); id <= 3; id++ {
		c.nodes = append(c.nodes, &simNode{cluster: c, id: id, disk: disk(id)})
	}
	for _, n := range c.nodes {
		b := n.disk.open(t).NewBatch()
		for _, id := range c.ranges {
			must(t, WriteReplica(b, simDescriptor(id), base.ReplicaID(n.id)))
		}
		must(t, commitSync(b))
		n.start()
	}
	t.Cleanup(c.close)
	return c
}

func simDescriptor(id base.RangeID) *metapb.RangeDescriptor {
	d := &metapb.RangeDescriptor{RangeId: uint64(id), KeyspaceId: uint64(id), Generation: 1, NextReplicaId: 4}
	for i := uint64(1); i <= 3; i++ {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: i,
			NodeId:    i,
			Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	return d
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (c *simCluster) logf(format string, args ...any) {
	fmt.Fprintf(&c.trace, "%d "+format+"\n", append([]any{c.now}, args...)...)
}

func (c *simCluster) close() {
	for _, n := range c.nodes {
		if !n.down {
			n.stop()
		}
		must(c.t, n.eng.Close())
	}
}

// start starts a node on its disk, like Store.Start, but without goroutines.
func (n *simNode) start() {
	t := n.cluster.t
	n.incarnation++
	n.eng = n.disk.open(t)
	var err error
	n.store, err = New(Config{
		Engine: n.eng, Node: n.id, Incarnation: n.incarnation, Loops: 1, SegmentBytes: 8192,
		OnFatal: func(err error) { t.Errorf("%s: %v", n.id, err) },
	})
	must(t, err)
	checker := checkEvents(t, n.store)
	n.checkers = append(n.checkers, checker)
	w := n.worker()
	w.loop, err = raftgroup.NewLoop(raftgroup.Config{
		Node: n.id, Incarnation: n.incarnation, Seed: n.cluster.rand.Uint64(),
		Store:          &logStore{eng: n.eng, tails: w.tails, cache: n.store.cache},
		LogKeepEntries: 6, LogKeepBytes: 1 << 20,
	}, n.cluster.now)
	must(t, err)
	ids, err := n.store.open(simTransport{n})
	must(t, err)
	for _, id := range ids {
		n.store.sendAdmin(id, raftgroup.Admin{Range: id, Start: true})
	}
	for _, id := range n.cluster.ranges {
		checker.subscribe(id, n.id == 1)
	}
	n.down, n.holdSync, n.holdApply, n.wake, n.sends, n.ready = false, false, false, n.cluster.now, nil, nil
	n.cluster.logf("%s starts with %v", n.id, ids)
}

// stop ends the process: pending requests get no response.
func (n *simNode) stop() {
	n.down = true
	for _, p := range n.takeSyncs() {
		if p.wait != nil {
			_ = p.wait() // the engine's batch; no callback runs
		}
	}
	n.store.snapshots.stop()
	n.store.compactor.cancel()
	n.store.close()
}

func (n *simNode) crash(all bool) {
	n.cluster.logf("%s crashes", n.id)
	if n.cluster.check {
		n.checkImages()
	}
	if mem, ok := n.disk.(*memDisk); ok && !all {
		mem.crash(n.cluster.t, n.cluster.rand, all) // before the waits, which would sync
		n.stop()
	} else {
		n.stop()
		n.disk.crash(n.cluster.t, n.cluster.rand, all)
	}
}

// step is one pass of the worker.
func (n *simNode) step() {
	w := n.worker()
	select {
	case <-w.mailbox.signal:
	default:
		if n.wake > n.cluster.now {
			return
		}
	}
	ev, calls := w.mailbox.take()
	eff, err := w.loop.Step(n.cluster.now, ev)
	must(n.cluster.t, err)
	n.traceEffects(eff)
	for i := range eff.SendSnapshot {
		n.sends = append(n.sends, eff.SendSnapshot[i].Message)
	}
	eff.SendSnapshot = eff.SendSnapshot[:0] // sent by sendSnapshots, not by a goroutine
	for i := range eff.Appends {
		if eff.Appends[i].Snapshot != nil || eff.Appends[i].Destroy != 0 {
			n.apply() // the worker waits for this
		}
		if eff.Appends[i].Snapshot != nil && n.watch != nil {
			n.watch(true)
			defer n.watch(false)
		}
	}
	n.wake = eff.Wake
	must(n.cluster.t, w.carryOut(eff))
	for _, f := range calls {
		f(w.loop)
	}
	if !n.holdSync {
		n.sync()
	}
	if !n.holdApply {
		n.apply()
	}
	for _, f := range n.ready {
		f()
	}
	n.ready = n.ready[:0]
}

func (n *simNode) traceEffects(eff *raftgroup.Effects) {
	for i := range eff.Appends {
		a := &eff.Appends[i]
		n.cluster.logf("%s appends %s id=%d %v entries=%v old=%d truncate=%v snapshot=%v destroy=%d",
			n.id, a.Range, a.ReplicaID,
			bytesOf(a.HardState), indexes(a), a.OldLast, a.Truncate, a.Snapshot.GetIndex(), a.Destroy)
	}
	for i := range eff.Changes {
		ch := &eff.Changes[i]
		n.cluster.logf("%s %s role=%d term=%d leader=%d destroyed=%v",
			n.id, ch.Range, ch.Role, ch.Term, ch.Leader, ch.Destroyed)
	}
}

func bytesOf(m proto.Message) string {
	raw, err := proto.Marshal(m)
	return fmt.Sprintf("%x %v", raw, err)
}

func indexes(a *raftgroup.Append) (out []uint64) {
	for _, e := range a.Entries {
		out = append(out, e.GetTerm(), e.GetIndex())
	}
	return out
}

func (n *simNode) takeSyncs() []pendingSync {
	y := n.worker().syncer
	y.mu.Lock()
	defer y.mu.Unlock()
	queue := y.queue
	y.queue = nil
	return queue
}

// sync syncs all committed batches, and reports that to the loop.
func (n *simNode) sync() {
	for _, p := range n.takeSyncs() {
		if p.wait != nil {
			must(n.cluster.t, p.wait())
		}
		n.worker().mailbox.put(func(ev *raftgroup.Events) {
			ev.Durable = append(ev.Durable, raftgroup.Durable{Seq: p.seq})
		})
	}
}

// apply runs the applier once, and compares the result with the other replicas.
func (n *simNode) apply() {
	a := n.worker().applier
	a.mu.Lock()
	queue, requests := a.queue, a.publisher.requests
	a.queue, a.publisher.requests = nil, nil
	a.mu.Unlock()
	a.handleWatchRequests(requests)
	must(n.cluster.t, a.apply(queue))
	for i := range queue {
		n.compare(n.eng, queue[i].Range)
	}
}

// compare compares the data of a replica with that of the others at the same index.
func (n *simNode) compare(r engine.Reader, id base.RangeID) {
	v, err := apply.ReadView(r, id)
	must(n.cluster.t, err)
	sum, err := apply.Checksum(r, &v)
	must(n.cluster.t, err)
	at := appliedAt{id, v.AppliedIndex}
	if want, ok := n.cluster.sums[at]; !ok {
		n.cluster.sums[at] = sum
	} else if want != sum {
		n.cluster.t.Fatalf("%s: the data of %s at index %d differs from that of another replica",
			n.id, id, v.AppliedIndex)
	}
	n.cluster.logf("%s applied %s to %d/%d: %x", n.id, id, v.AppliedTerm, v.AppliedIndex, sum)
}

// simTransport appends frames to the wire.
type simTransport struct{ n *simNode }

func (t simTransport) Send(to base.NodeID, class transport.Class, frame []byte) error {
	c := t.n.cluster
	c.logf("%s sends %s %d bytes %x", t.n.id, to, len(frame), xxhash.Sum64(frame))
	if c.check {
		t.n.checkSent(frame, to)
	}
	c.wire = append(c.wire, simFrame{t.n.id, to, bytes.Clone(frame)})
	return nil
}

func (t simTransport) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return nil, transport.ErrUnreachable
}
func (t simTransport) Peers() []transport.PeerStatus { return nil }
func (t simTransport) Close()                        {}

// deliver delivers one frame, and removes it from the wire unless it is to be delivered again.
func (c *simCluster) deliver(i int, again bool) {
	f := c.wire[i]
	if !again {
		c.wire = append(c.wire[:i], c.wire[i+1:]...)
	}
	if to := c.nodes[f.to-1]; !to.down {
		must(c.t, to.store.HandleRaft(f.from, bytes.Clone(f.frame)))
	}
}

// sendSnapshots sends the snapshots that a node's loop has requested, each at once.
func (n *simNode) sendSnapshots() {
	for _, m := range n.sends {
		err := n.sendSnapshot(m)
		n.cluster.logf("%s sends a snapshot of %s to %s: %v", n.id, m.Range, m.ToNode, err == nil)
		n.store.sendAdmin(m.Range, raftgroup.Admin{
			Range: m.Range,
			Sent:  &raftgroup.SnapshotSent{To: m.ToReplica, OK: err == nil},
		})
	}
	n.sends = n.sends[:0]
}

func (n *simNode) sendSnapshot(m raftgroup.Message) error {
	to := n.cluster.nodes[m.ToNode-1]
	if to.down {
		return transport.ErrUnreachable
	}
	token := fmt.Sprintf("%d-%d-%d", n.id, m.Range, n.store.nextID.Add(1))
	dir := n.eng.StagingDir() + "/out-" + token
	defer n.store.snapshots.removeDir(dir)
	offer, files, err := n.store.snapshots.prepare(m, token, dir, n.eng.TableFormat())
	if err != nil {
		return err
	}
	defer closeAll(files)
	script := &scriptedStream{t: n.cluster.t}
	script.add(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Offer{Offer: offer}})
	script.addFiles(files)
	return to.store.HandleSnapshot(context.Background(), n.id, script)
}

// scriptedStream is a snapshot stream whose incoming messages are given in advance.
type scriptedStream struct {
	t        testing.TB
	incoming [][]byte
	sent     []*kvpb.SnapshotMessage
}

func (s *scriptedStream) add(m *kvpb.SnapshotMessage) {
	raw, err := proto.Marshal(m)
	must(s.t, err)
	s.incoming = append(s.incoming, raw)
}

func (s *scriptedStream) addFiles(files []engine.File) {
	for i, f := range files {
		n, err := f.Size()
		must(s.t, err)
		data := make([]byte, n)
		if _, err := f.ReadAt(data, 0); err != nil && err != io.EOF {
			s.t.Fatal(err)
		}
		for off := 0; off < len(data); {
			part := data[off:min(len(data), off+1000)]
			s.add(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Chunk{Chunk: &kvpb.SnapshotChunk{
				File: uint64(i), Offset: uint64(off), Data: part, Checksum: xxhash.Sum64(part),
			}}})
			off += len(part)
		}
	}
	s.add(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Done{Done: &kvpb.SnapshotDone{}}})
}

func (s *scriptedStream) Send(raw []byte) error {
	m := &kvpb.SnapshotMessage{}
	must(s.t, proto.Unmarshal(raw, m))
	s.sent = append(s.sent, m)
	return nil
}

func (s *scriptedStream) Recv() ([]byte, error) {
	if len(s.incoming) == 0 {
		return nil, io.EOF
	}
	raw := s.incoming[0]
	s.incoming = s.incoming[1:]
	return raw, nil
}

func (s *scriptedStream) CloseSend() error { return nil }
