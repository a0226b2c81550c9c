package cairntest

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"

	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/shards"
)

// member is one node of a cluster, with its configuration.
type member struct {
	index int
	addr  string
	cfg   node.Config
	log   *tail

	storage  *storage     // nil without Config.Open
	listener net.Listener // nil once a node has taken ownership of it
	node     *node.Node   // nil while stopped

	credentials credentials.TransportCredentials // from the node's latest start
	isLeaving   bool                             // Decommission was called
}

// start starts the node, without waiting until it is ready.
func (m *member) start() error {
	if m.listener == nil {
		l, err := net.Listen("tcp", m.addr)
		if err != nil {
			return fmt.Errorf("listen on the node's previous address: %w", err)
		}
		m.listener = l
	}
	cfg := m.cfg
	cfg.Listener = m.listener
	if m.storage != nil {
		group, err := m.storage.start()
		if err != nil {
			return fmt.Errorf("open the database: %w", err)
		}
		cfg.Shards = []shards.Group{group}
	}
	n, err := node.New(cfg)
	if err != nil {
		return err
	}
	m.listener = nil // the node closes it, even after an error
	if err := n.Start(context.Background()); err != nil {
		return err
	}
	m.node, m.credentials = n, n.Credentials()
	return nil
}

// awaitReady waits until the node has joined the cluster and serves requests.
func (m *member) awaitReady(ctx context.Context) error {
	select {
	case <-m.node.Ready():
		return nil
	case err := <-m.node.Fatal():
		return fmt.Errorf("cairntest: node %d: %w", m.index, err)
	case <-ctx.Done():
		return fmt.Errorf("cairntest: wait until node %d is ready: %w", m.index, ctx.Err())
	}
}

// stop stops the node and its database if they run. If graceful is set, the node transfers its leaderships and
// completes pending requests. stop also returns a fatal error that the node reported earlier.
func (m *member) stop(graceful bool) error {
	if m.node == nil {
		if m.listener != nil { // the node was never created
			return errors.Join(m.listener.Close(), m.storage.stop())
		}
		return m.storage.stop()
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if !graceful {
		cancel() // skips the graceful part
	}
	err := m.node.Stop(ctx)
	select {
	case fatal := <-m.node.Fatal():
		if _, isRemoved := errors.AsType[*membership.Refused](fatal); !isRemoved || !m.isLeaving {
			err = errors.Join(fatal, err)
		}
	default:
	}
	m.node = nil
	return errors.Join(err, m.storage.stop())
}

// tail is a writer that keeps the last limit bytes.
type tail struct {
	limit int

	mu  sync.Mutex
	buf []byte
}

func (t *tail) Write(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.buf = append(t.buf, p...)
	if len(t.buf) > 2*t.limit {
		t.buf = append(t.buf[:0], t.buf[len(t.buf)-t.limit:]...)
	}
	return len(p), nil
}

func (t *tail) String() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return string(t.buf[max(0, len(t.buf)-t.limit):])
}
