package loops

import (
	"context"
	"fmt"
	"sync"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/transport"
)

// queueLen bounds the frames between two nodes. Few are in flight, because load makes frames larger.
const queueLen = 1024

// network connects the nodes. Each link has a queue, and a goroutine that delivers its frames.
type network struct {
	queues  map[link]chan frame
	done    chan struct{}
	readers sync.WaitGroup
}

type link struct{ from, to base.NodeID }

type frame struct {
	class transport.Class
	data  []byte
}

func newNetwork() *network {
	n := &network{queues: map[link]chan frame{}, done: make(chan struct{})}
	for from := range base.NodeID(nodeCount) {
		for to := range base.NodeID(nodeCount) {
			if from != to {
				n.queues[link{from + 1, to + 1}] = make(chan frame, queueLen)
			}
		}
	}
	return n
}

// start begins to deliver frames. stores[i] is node i+1.
func (n *network) start(stores []*store.Store) {
	for l, queue := range n.queues {
		n.readers.Go(func() { n.read(l, queue, stores[l.to-1]) })
	}
}

func (n *network) read(l link, queue <-chan frame, to *store.Store) {
	for {
		select {
		case <-n.done:
			return
		case f := <-queue:
			handle := to.HandleRaft
			if f.class == transport.Support {
				handle = to.HandleSupport
			}
			if err := handle(l.from, f.data); err != nil {
				panic(fmt.Sprintf("%s cannot read a frame from %s: %v", l.to, l.from, err))
			}
		}
	}
}

func (n *network) stop() {
	close(n.done)
	n.readers.Wait()
}

// endpoint is the network as one node sees it.
type endpoint struct {
	network *network
	node    base.NodeID
}

// Send implements transport.Transport.
func (e endpoint) Send(to base.NodeID, class transport.Class, data []byte) error {
	queue, ok := e.network.queues[link{e.node, to}]
	if !ok {
		return fmt.Errorf("%s: %w", to, transport.ErrUnreachable)
	}
	select {
	case queue <- frame{class, data}:
		return nil
	default:
		return &base.Throttled{What: "frames", RetryAfter: base.ThrottleRetry}
	}
}

// OpenStream implements transport.Transport. No replica falls so far behind that it needs a snapshot.
func (e endpoint) OpenStream(_ context.Context, to base.NodeID, _ transport.StreamKind) (transport.Stream, error) {
	return nil, fmt.Errorf("%s: streams are not supported: %w", to, transport.ErrUnreachable)
}

// Peers implements transport.Transport.
func (e endpoint) Peers() []transport.PeerStatus { return nil }

// Close implements transport.Transport; the network is stopped as a whole.
func (e endpoint) Close() {}
