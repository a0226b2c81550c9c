// Package service is the node as its gRPC services see it. The handlers in node/etcdapi and node/admin reach the node
// only through Parts, and ToStatus converts all their errors.
package service

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/authz"
)

// Config holds the settings that handlers need. server.Config describes them, and supplies their defaults.
type Config struct {
	Bootstrap      Bootstrap
	Dial           membership.Dialer
	Logger         *slog.Logger
	Guard          *authz.Guard
	UnixMicros     func() int64
	KeyspaceByPort map[int]string
	// Security returns the kind of connections that the node accepts.
	Security func() clusterpb.Security

	MaxRequestBytes int
	MaxTxnOps       int
	RequestTimeout  time.Duration
	StatusTimeout   time.Duration
}

// Node holds the dependencies that all gRPC services of a server share. It is safe for concurrent use.
type Node struct {
	Config
	Streams *Streams

	parts    atomic.Pointer[Parts]
	provided chan struct{} // closed when parts is set
}

// NewNode returns a node that has no parts yet.
func NewNode(cfg Config) *Node {
	return &Node{Config: cfg, Streams: &Streams{ending: make(chan struct{})}, provided: make(chan struct{})}
}

// Provide sets the parts. Call it once, when the node has become a member of a cluster.
func (n *Node) Provide(p Parts) {
	n.parts.Store(&p)
	close(n.provided)
}

// Provided returns a channel that Provide closes.
func (n *Node) Provided() <-chan struct{} { return n.provided }

// Parts returns the parts of the node, or nil until the node is a member. Handlers need not check, because node/server
// holds their calls back until then.
func (n *Node) Parts() *Parts { return n.parts.Load() }

// Distance returns the time of a round trip to other nodes without any queue; 0 if it is unknown.
func (n *Node) Distance() time.Duration {
	if p := n.Parts(); p != nil && p.Distance != nil {
		return p.Distance()
	}
	return 0
}

// RoundTrips returns the time that a number of round trips to other nodes usually take; 0 if it is unknown.
func (n *Node) RoundTrips(count time.Duration) time.Duration {
	if p := n.Parts(); p != nil && p.RoundTrip != nil {
		return count * p.RoundTrip()
	}
	return 0
}

// Identity identifies this node.
func (n *Node) Identity() Identity { return n.Bootstrap.Identity() }

// FindKeyspace returns the id of a user keyspace. An empty name is `default`.
func (n *Node) FindKeyspace(ctx context.Context, name string) (base.KeyspaceID, error) {
	if name == "" || name == base.KeyspaceDefault.String() {
		return base.KeyspaceDefault, nil
	}
	return n.Parts().Keyspaces.Find(ctx, name)
}

// EvalLimits returns the limits of a transaction.
func (n *Node) EvalLimits() eval.Limits {
	return eval.Limits{MaxTxnOps: n.MaxTxnOps, MaxRequestBytes: n.MaxRequestBytes}
}

// Streams tracks the goroutines of streams that have no natural end, so that a stopping server can end them and wait
// for them.
type Streams struct {
	sync.WaitGroup
	ending chan struct{}
	once   sync.Once
}

// End tells all streams to end. It may be called more than once.
func (s *Streams) End() { s.once.Do(func() { close(s.ending) }) }

// Ending returns a channel that End closes.
func (s *Streams) Ending() <-chan struct{} { return s.ending }
