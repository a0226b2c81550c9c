package node

import (
	"context"
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/freeport"
)

// testCluster runs the nodes of one cluster in this process, on real stores and connections.
type testCluster struct {
	t     *testing.T
	cfgs  []Config
	nodes []*Node // nil if stopped
}

// newTestCluster returns a cluster with the given number of nodes. cfg is the common part of their configurations. No
// node is started.
func newTestCluster(t *testing.T, nodes int, cfg Config) *testCluster {
	t.Helper()
	c := &testCluster{t: t, nodes: make([]*Node, nodes)}
	cfg.BootstrapExpect, cfg.Version = nodes, base.Release
	var listeners []net.Listener
	for range nodes {
		l, err := net.Listen("tcp", freeport.Address(t))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = l.Close() }) // in case the node is never started
		listeners, cfg.Join = append(listeners, l), append(cfg.Join, l.Addr().String())
	}
	for _, l := range listeners {
		cfg.StoreDir, cfg.Listen, cfg.Listener = filepath.Join(t.TempDir(), "store"), l.Addr().String(), l
		c.cfgs = append(c.cfgs, cfg)
	}
	return c
}

// startAll starts all nodes, and waits until they serve.
func (c *testCluster) startAll() {
	c.t.Helper()
	for i := range c.nodes {
		c.start(i)
	}
	for i := range c.nodes {
		c.awaitReady(i)
	}
}

func (c *testCluster) start(i int) {
	c.t.Helper()
	n, err := New(c.cfgs[i])
	if err != nil {
		c.t.Fatal(err)
	}
	if err := n.Start(c.t.Context()); err != nil {
		c.t.Fatal(err)
	}
	c.nodes[i], c.cfgs[i].Listener = n, nil // Stop closes the listener
	c.t.Cleanup(func() { c.stop(i) })
}

func (c *testCluster) stop(i int) {
	n := c.nodes[i]
	if n == nil {
		return
	}
	c.nodes[i] = nil
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := n.Stop(ctx); err != nil {
		c.t.Errorf("Stop of node %d: got %v, want no error", i, err)
	}
}

func (c *testCluster) awaitReady(i int) {
	c.t.Helper()
	select {
	case <-c.nodes[i].Ready():
	case err := <-c.nodes[i].Fatal():
		c.t.Fatalf("node %d: %v", i, err)
	case <-time.After(time.Minute):
		c.t.Fatalf("node %d is not ready after a minute", i)
	}
}

// eventually calls check until it returns nil. what completes the sentence "waiting for …".
func (c *testCluster) eventually(what string, check func() error) {
	c.t.Helper()
	limit := time.NewTimer(90 * time.Second)
	defer limit.Stop()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for {
		err := check()
		if err == nil {
			return
		}
		select {
		case <-tick.C:
		case <-limit.C:
			c.t.Fatalf("waiting for %s: %v", what, err)
		}
	}
}
