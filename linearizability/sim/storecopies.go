package sim

import (
	"bytes"
	"context"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/transport"
)

// Stale copies of a node's store (docs/design/storage.md). A copy temporarily runs instead of the original. No
// other node may handle its frames.

var staleStoreKinds = []kind{
	{"restore-copy", staleStoreClass, "run a node on a stale copy of its store", drawStaleStore,
		func(in *injector, f *Fault) (func(), bool) {
			n := in.node(f)
			if n == nil || n.process == nil || n.process.stopping {
				return nil, false
			}
			d, ok := n.disk.(*mapDisk)
			if !ok {
				return nil, false
			}
			old := d.image(in.rand, 0 /* lose */)
			n.kill()
			n.start()
			over := false
			var replace func()
			replace = func() {
				switch {
				case over || n.process == nil || n.process.stopping:
				case !n.publishStart():
					in.world.queue.put(in.world.now+staleCopyRetry, replace)
				default:
					n.kill()
					n.startStaleCopy(old)
				}
			}
			in.world.queue.put(in.world.now+time.Duration(f.Amount)*time.Millisecond, replace)
			return func() {
				over = true
				restart(n)
			}, true
		}},
}

func drawStaleStore(r *base.Rand, p *Plan, f *Fault) {
	drawTarget(r, p, f)
	f.Amount = int64(between(r, 200*time.Millisecond, 3*time.Second) / time.Millisecond)
	f.For = time.Duration(f.Amount)*time.Millisecond + between(r, 500*time.Millisecond, 5*time.Second)
}

// drawStaleStores adds up to three restore-copy faults to a plan.
func drawStaleStores(r *base.Rand, p *Plan, only Filter) {
	faultFree := len(p.Faults) == 0 && len(only.Classes) == 0 // a fault-free plan stays fault-free
	for range 3 {
		f := Fault{Kind: "restore-copy", At: between(r, 0, p.Length)}
		drawStaleStore(r, p, &f)
		if r.Int63n(4) == 0 && only.allows(staleStoreClass) && !faultFree {
			p.Faults = append(p.Faults, f)
		}
	}
}

// peerIdentity is what a process presents and checks when it opens a stream. lineage lists the times that its own store
// was started. witness records the starts that it has seen of other nodes' stores. A stale copy is detected because its
// lineage lacks a start that a peer has seen.
type peerIdentity struct {
	node     base.NodeID
	lineage  *metapb.Lineage
	witness  *store.StartLog
	admitted map[*peerIdentity]bool
	outdated bool // another node has reported that this store is a stale copy
}

// newPeerIdentity records a start of a store, as a node does before it sends anything.
func (w *world) newPeerIdentity(id base.NodeID, eng engine.Engine) (*peerIdentity, error) {
	w.storeStarts++
	b := eng.NewBatch()
	defer b.Close()
	l, err := store.RecordStart(eng, b, mix(w.plan.Seed^w.storeStarts<<32)|1)
	if err != nil {
		return nil, err
	}
	wait, err := b.CommitSync()
	if err == nil {
		err = wait()
	}
	if err != nil {
		return nil, err
	}
	witness, err := store.OpenStartLog(eng)
	return &peerIdentity{node: id, lineage: l, witness: witness, admitted: make(map[*peerIdentity]bool)}, err
}

// admit reports whether a process accepts a stream from another. The first frame opens the stream.
func (to *peerIdentity) admit(from *peerIdentity) bool {
	if to.admitted[from] {
		return true
	}
	if to.witness.Admit(from.node, from.lineage) != nil {
		from.outdated = true
		return false
	}
	if liveness.CheckStarts(to.lineage, from.witness.Newest(to.node)) != nil {
		to.outdated = true
		return false
	}
	to.admitted[from] = true
	return true
}

// publishStart connects the node to all others, and reports whether all have recorded the newest start of its store. A
// peer that has missed this start cannot detect a stale copy, and could form a majority with it. This includes peers
// that share no range with the node, because the stale copy's log may still add a replica on them.
func (n *node) publishStart() bool {
	newest := liveness.NewestStart(n.process.identity.lineage)
	for _, o := range n.world.nodes {
		if o == n {
			continue
		}
		if o.process != nil {
			o.process.identity.admit(n.process.identity)
		}
		d, ok := o.disk.(*mapDisk)
		if !ok {
			return false
		}
		if witness, err := store.OpenStartLog(d.eng); err != nil || witness.Newest(n.id).GetId() != newest.Id {
			return false
		}
	}
	return true
}

// staleCopy is a process on a stale copy of a node's store. While it runs, the other parts of the simulator consider
// the node down.
type staleCopy struct {
	*peerIdentity
	node        *node
	store       *store.Store
	driver      *store.Stepped
	nextSupport base.Instant // time of the next support step
}

// staleCopyRetry is the interval at which the fault restore-copy checks whether the other nodes have recorded the
// node's start.
const staleCopyRetry = 100 * time.Millisecond

// staleCopyStep is the time between two steps of a stale copy.
const staleCopyStep = time.Millisecond

func (n *node) startStaleCopy(eng *engine.Mem) {
	w := n.world
	o := &staleCopy{node: n}
	var err error
	o.peerIdentity, err = w.newPeerIdentity(n.id, eng)
	if err == nil {
		o.store, err = store.New(store.Config{
			Engine:         eng,
			Node:           n.id,
			Incarnation:    base.Incarnation(o.lineage.Count),
			Loops:          1,
			Seed:           liveness.NewestStart(o.lineage).Id,
			Clock:          func() base.Instant { return n.clock.read(w.now) },
			LogKeepEntries: uint64(w.plan.LogKeep),
			SegmentBytes:   w.plan.segmentBytes(),
		})
	}
	if err == nil {
		o.driver, err = o.store.StartStepped(staleCopyTransport{o})
	}
	if err != nil {
		w.violate("crash image is valid", "%s: start a stale store copy: %v", n.id, err)
		return
	}
	w.count("stale store copies started")
	w.tracef("%s starts on a stale store copy, incarnation %d", n.id, o.lineage.Count)
	n.staleCopy = o
	o.step()
}

// step executes all pending work. The disk of a stale copy has no delays.
func (o *staleCopy) step() {
	w := o.node.world
	if o.node.staleCopy != o {
		return
	}
	if o.outdated {
		w.count("stale store copies rejected")
		o.end()
		return
	}
	now := o.store.Now()
	if _, err := o.driver.Pass(nil); err != nil {
		o.end()
		return
	}
	for _, y := range o.driver.TakeSyncs() {
		if o.driver.CompleteSync(y) != nil {
			o.end()
			return
		}
	}
	if o.driver.HasApplyWork() {
		o.driver.Apply()
	}
	if o.nextSupport <= now || o.driver.SupportDue() {
		o.nextSupport = o.driver.Support()
	}
	o.driver.TakeSnapshotSends() // discard snapshots: no node accepts them
	w.queue.put(w.now+staleCopyStep, o.step)
}

func (o *staleCopy) end() {
	o.node.world.tracef("%s stops its stale store copy, rejected: %t", o.node.id, o.outdated)
	o.node.staleCopy = nil
	o.driver.Stop()
}

// handler handles a frame from another node.
type handler func(s *store.Store, from base.NodeID, frame []byte) error

// receive handles a frame of a process that has not noticed that this is a stale copy.
func (o *staleCopy) receive(from *peerIdentity, handle handler, frame []byte) {
	if o.admit(from) {
		_ = handle(o.store, from.node, frame) // a stale copy may fail
	}
}

// staleCopyTransport implements transport.Transport for a stale copy.
type staleCopyTransport struct{ copy *staleCopy }

// Send implements transport.Transport.
func (t staleCopyTransport) Send(to base.NodeID, c transport.Class, frame []byte) error {
	w, from := t.copy.node.world, t.copy.node
	target := w.node(to)
	if target == nil {
		return transport.ErrUnreachable
	}
	link, handle := linkClass(c)
	frame = bytes.Clone(frame)
	w.net.send(from.index, target.index, link, len(frame), func() {
		if q := target.process; q != nil {
			q.do(func() {
				if q.identity.admit(t.copy.peerIdentity) {
					w.violate("stale store copies are excluded", "%s accepts a frame from a stale store copy of %s",
						to, from.id)
					_ = handle(q.store, from.id, frame)
				}
			})
		}
	})
	return nil
}

// Peers, Close and OpenStream implement transport.Transport.
func (t staleCopyTransport) Peers() []transport.PeerStatus { return nil }
func (t staleCopyTransport) Close()                        {}
func (t staleCopyTransport) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return nil, transport.ErrUnreachable
}
