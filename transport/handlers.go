package transport

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/cairndb/cairn/internal/base"
)

// Handlers implements Handler. It passes frames, streams and events to the parts of a node.
type Handlers struct {
	Raft, Support func(from base.NodeID, frame []byte) error
	Snapshots     func(ctx context.Context, from base.NodeID, s Stream) error
	Requests      func(ctx context.Context, from base.NodeID, s Stream) error
	// Address is called with the address that a peer reports for itself.
	Address func(node base.NodeID, incarnation base.Incarnation, address string)
	Peers   []PeerObserver
	Logger  *slog.Logger
}

// PeerObserver is notified when a peer becomes reachable or unreachable. The methods must not block.
type PeerObserver interface {
	PeerUp(node base.NodeID)
	PeerDown(node base.NodeID, reason error)
}

var _ Handler = (*Handlers)(nil)

// HandleFrame implements Handler. It logs and drops malformed frames. Their sender has another version, or is not a
// node.
func (h *Handlers) HandleFrame(from base.NodeID, class Class, frame []byte) {
	handle := h.Raft
	if class == Support {
		handle = h.Support
	}
	if err := handle(from, frame); err != nil {
		h.Logger.Warn("frame dropped", "from", from, "error", err)
	}
}

// HandleStream implements Handler.
func (h *Handlers) HandleStream(ctx context.Context, from base.NodeID, kind StreamKind, s Stream) error {
	switch kind {
	case Snapshots:
		return h.Snapshots(ctx, from, s)
	case Requests:
		return h.Requests(ctx, from, s)
	}
	return fmt.Errorf("unknown stream kind %d", kind)
}

// PeerAddress implements Handler.
func (h *Handlers) PeerAddress(node base.NodeID, incarnation base.Incarnation, address string) {
	h.Address(node, incarnation, address)
}

// PeerUp implements Handler.
func (h *Handlers) PeerUp(node base.NodeID) {
	h.Logger.Info("peer is reachable", "node", node)
	for _, p := range h.Peers {
		p.PeerUp(node)
	}
}

// PeerDown implements Handler.
func (h *Handlers) PeerDown(node base.NodeID, reason error) {
	h.Logger.Info("peer is unreachable", "node", node, "error", reason)
	for _, p := range h.Peers {
		p.PeerDown(node, reason)
	}
}
