// Package transport sends frames of bytes between nodes, in separate classes. It does not interpret the frames.
//
// There are two implementations: gRPC streams, and an in-memory network for tests (transporttest.Network). Both pass
// the same conformance suite (transporttest).
package transport

import (
	"context"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Class separates kinds of traffic. A class is never delayed by another.
type Class uint8

// Classes of frames. A frame may be dropped if the queue is full: Raft resends its messages, and support is renewed
// regularly.
const (
	Raft    Class = iota + 1
	Support       // store-level support: a few bytes, several times per second
)

// Transport sends data to other nodes. All methods are safe for concurrent use.
type Transport interface {
	// Send queues a frame without blocking, and takes ownership of it. It returns *base.Throttled if the queue is full,
	// and ErrUnreachable (wrapped with the reason) while the connection to the peer is down or its address is unknown.
	// After an error, nothing was sent. Without an error, the frame may still be lost.
	Send(to base.NodeID, class Class, frame []byte) error
	// OpenStream opens a stream with flow control. The stream ends with ctx. Each kind has its own connection.
	OpenStream(ctx context.Context, to base.NodeID, kind StreamKind) (Stream, error)
	// Peers returns the status of each peer that frames were sent to.
	Peers() []PeerStatus
	Close()
}

// StreamKind is the purpose of a stream.
type StreamKind uint8

// Kinds of streams.
const (
	Snapshots StreamKind = iota + 1 // one stream per snapshot
	Requests                        // clients' requests to the node that serves them, and the responses (node/router)
)

// Stream is one end of a stream. One goroutine may send while another one receives.
type Stream interface {
	Send(message []byte) error
	// Recv returns io.EOF after the other end has called CloseSend. On the opening end, it returns io.EOF after the
	// handler has returned nil.
	Recv() ([]byte, error)
	CloseSend() error
}

// Handler handles incoming data and changes of connectivity.
type Handler interface {
	// HandleFrame is called in order for each sender and class. The handler may retain the frame. While it blocks, it
	// delays the frames of that sender and class.
	HandleFrame(from base.NodeID, class Class, frame []byte)
	// HandleStream serves a stream, which ends when HandleStream returns.
	HandleStream(ctx context.Context, from base.NodeID, kind StreamKind, s Stream) error
	// PeerAddress is called when a peer opens a stream, with the address that the peer reports for itself.
	PeerAddress(node base.NodeID, incarnation base.Incarnation, address string)
	// PeerDown is called when the connection to a peer fails, and PeerUp when the peer is reached for the first time or
	// again.
	PeerDown(node base.NodeID, reason error)
	PeerUp(node base.NodeID)
}

// StartChecker keeps a node out of the cluster if it runs on a stale copy of its store, such as a restored disk image
// (meta/liveness). Each store keeps a history of its starts, its lineage, and records the latest start of each peer. A
// store is stale if its lineage lacks a start that a peer has recorded. This is checked for both ends when a stream
// opens. All methods are safe for concurrent use.
type StartChecker interface {
	// Newest returns the latest recorded start of a node, or nil.
	Newest(base.NodeID) *metapb.Start
	// Admit records the latest start of a peer. An error rejects the peer's stream.
	Admit(base.NodeID, *metapb.Lineage) error
	// Judge compares this node's own lineage with its latest start as recorded by a peer. An error rejects the peer's
	// stream.
	Judge(by base.NodeID, recorded *metapb.Start) error
}

// Resolver returns the addresses of nodes.
type Resolver interface {
	Address(base.NodeID) (string, bool)
}

// PeerStatus describes the connection to a peer, for users and metrics.
type PeerStatus struct {
	Node                             base.NodeID
	Up                               bool
	Queued, Sent, Dropped, SentBytes uint64
	ReceivedBytes                    uint64 // bytes of received frames
}
