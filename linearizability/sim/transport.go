package sim

import (
	"bytes"
	"context"
	"errors"

	"github.com/cespare/xxhash/v2"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// processTransport implements transport.Transport for a process.
type processTransport struct{ process *process }

// Send implements transport.Transport.
func (t processTransport) Send(to base.NodeID, c transport.Class, frame []byte) error {
	p := t.process
	n, w := p.node, p.node.world
	p.reachPoint("before send")
	if p.crashed {
		return nil
	}
	target := w.node(to)
	if target == nil {
		return transport.ErrUnreachable
	}
	sum := xxhash.Sum64(frame)
	w.hashEvent(noteSend, uint64(n.id), uint64(to), sum)
	frame = bytes.Clone(frame)
	link, handle := linkClass(c)
	damaged := link == classRaft && w.net.damageEntry(n.index, target.index, frame)
	w.net.send(n.index, target.index, link, len(frame), func() {
		if q := target.process; q != nil {
			q.do(func() {
				w.hashEvent(noteArrive, uint64(to), sum)
				q.heardFrom(n.index)
				if !q.identity.admit(p.identity) {
					if n.process == p { // otherwise the frame is from an earlier process
						w.violate("stale store copies are excluded",
							"%s rejects a frame of %s, which runs on its newest store", to, n.id)
					}
					return
				}
				err := handle(q.store, n.id, bytes.Clone(frame))
				if damaged && errors.Is(err, raftgroup.ErrChecksum) {
					w.count("damaged entries dropped")
				} else if err != nil && link == classRaft {
					w.violate("no fatal error", "%s cannot handle a frame of %s: %v", to, n.id, err)
				}
			})
		} else if target.staleCopy != nil {
			target.staleCopy.receive(p.identity, handle, frame)
		}
	})
	return nil
}

// linkClass returns the link class for a transport class, and the handler for its frames.
func linkClass(c transport.Class) (class, handler) {
	if c == transport.Support {
		return classSupport, (*store.Store).HandleSupport
	}
	return classRaft, (*store.Store).HandleRaft
}

// OpenStream implements transport.Transport. It always fails, because the simulator delivers snapshots through
// sendSnapshot instead.
func (t processTransport) OpenStream(context.Context, base.NodeID, transport.StreamKind) (transport.Stream, error) {
	return nil, transport.ErrUnreachable
}

// Peers implements transport.Transport.
func (t processTransport) Peers() []transport.PeerStatus { return nil }

// Close implements transport.Transport.
func (t processTransport) Close() {}
