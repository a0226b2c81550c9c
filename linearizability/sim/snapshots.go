package sim

import (
	"time"

	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
)

// snapshotRate is the bandwidth of a snapshot stream in bytes per second. snapshotChunk is the chunk size, so small
// that small ranges have several chunks.
const (
	snapshotRate  = 4 << 20
	snapshotChunk = 512
)

// sendSnapshot packs a snapshot and sends it. If the stream breaks, the receiver keeps the received chunks, and the
// next attempt continues after them.
func (p *process) sendSnapshot(m raftgroup.Message) {
	w := p.node.world
	pkg, err := p.driver.Pack(m)
	if err != nil || p.crashed {
		p.driver.OnSnapshotSent(m, false /* ok */)
		return
	}
	w.count("snapshots sent")
	w.hashEvent(noteSnapshot, uint64(p.node.id), uint64(m.Range), uint64(m.ToNode), uint64(pkg.Bytes()))
	w.tracef("%s sends %s a snapshot of %s, %d bytes", p.node.id, m.ToNode, m.Range, pkg.Bytes())
	p.streamSnapshot(m, pkg, snapshotAttempts)
}

// snapshotAttempts is the number of attempts to send a snapshot.
const snapshotAttempts = 3

// streamSnapshot sends a snapshot over one stream. left is the number of remaining attempts, including this one.
func (p *process) streamSnapshot(m raftgroup.Message, pkg *store.SnapshotPackage, left int) {
	n, w := p.node, p.node.world
	target := w.node(m.ToNode)
	failed := func() {
		if left > 1 {
			p.later(200*time.Millisecond, func() { p.streamSnapshot(m, pkg, left-1) })
			return
		}
		p.driver.OnSnapshotSent(m, false /* ok */)
	}
	if target == nil || target.process == nil || !w.net.isOpen(n.index, target.index, classBulk) ||
		!w.net.isOpen(target.index, n.index, classBulk) {
		p.later(100*time.Millisecond, failed)
		return
	}
	upTo := pkg.Bytes()
	if w.snapshotCuts > 0 || chance(n.rand, 20_000 /* perMillion */) {
		upTo = int(n.rand.Int63n(int64(upTo) + 1))
		w.count("snapshot streams broken")
	}
	q := target.process
	took := time.Duration(pkg.Bytes()) * time.Second / snapshotRate
	// The sender waits for a response or a timeout.
	ended := false
	end := func(ok bool) {
		if ended {
			return
		}
		ended = true
		if ok {
			p.driver.OnSnapshotSent(m, true /* ok */)
		} else {
			failed()
		}
	}
	p.later(took+10*time.Second, func() { end(false /* ok */) })
	w.queue.put(w.now+took, func() {
		w.net.send(n.index, target.index, classBulk, upTo, func() {
			if target.process != q {
				return
			}
			q.do(func() {
				err := q.driver.Deliver(pkg, upTo, snapshotChunk)
				w.tracef("%s receives %d of %d snapshot bytes of %s: %v",
					target.id, min(upTo, pkg.Bytes()), pkg.Bytes(), m.Range, err)
				w.net.send(target.index, n.index, classBulk, 8 /* size */, func() { p.do(func() { end(err == nil) }) })
			})
		})
	})
}
