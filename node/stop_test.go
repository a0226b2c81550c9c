package node

import (
	"errors"
	"runtime"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// TestStopDuringStart stops a node before it has joined its cluster, and while its parts are being started. The race
// detector finds parts that are started and stopped at the same time.
func TestStopDuringStart(t *testing.T) {
	for name, reached := range map[string]func(*Node) bool{
		"joining":        func(*Node) bool { return true },
		"starting parts": func(n *Node) bool { return n.faults.store.Load() != nil },
	} {
		t.Run(name, func(t *testing.T) {
			c := newTestCluster(t, 1, Config{})
			c.start(0)
			for !reached(c.nodes[0]) {
				runtime.Gosched()
			}
			c.stop(0)
		})
	}
}

// TestStopEndsInit: Init waits until the node serves, which it never does after Stop.
func TestStopEndsInit(t *testing.T) {
	c := newTestCluster(t, 1, Config{})
	c.cfgs[0].Join, c.cfgs[0].BootstrapExpect = nil, 0
	c.start(0)
	n := c.nodes[0]
	n.cancel() // as Stop does, before it waits for Init
	ended := make(chan error, 1)
	go func() {
		_, err := bootstrap{n.joiner, n}.Init(t.Context())
		ended <- err
	}()
	select {
	case err := <-ended:
		if !errors.Is(err, base.ErrStopped) {
			t.Errorf("Init: got %v, want %v", err, base.ErrStopped)
		}
	case <-time.After(20 * time.Second):
		t.Error("Init still waits after 20s")
	}
}
