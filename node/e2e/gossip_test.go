package e2e

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"testing"
	"time"
)

// startViaFirstNode starts n nodes that know only the address of the first node, and waits until all ranges are
// replicated.
func startViaFirstNode(t *testing.T, n int) *cluster {
	t.Helper()
	c := &cluster{t: t}
	addrs := freeAddrs(t, n)
	for i, a := range addrs {
		var args []string
		if i > 0 {
			args = []string{"--join", addrs[0]}
		}
		c.procs = append(c.procs, newProc(t, fmt.Sprintf("node%d", i+1), a, args...))
		c.procs[i].start()
	}
	c.eventually(30*time.Second, func() error {
		_, err := run(10*time.Second, "init", "--host", addrs[0])
		return err
	})
	c.waitReplicated(min(n, 3))
	c.findEachOther()
	return c
}

// move changes the address and the --join flags of a process, from its next start on.
func (p *proc) move(to string, join ...string) {
	if i := slices.Index(p.args, "--join"); i >= 0 {
		p.args = slices.Delete(p.args, i, i+2)
	}
	for at, a := range p.args {
		if a == p.addr {
			p.args[at] = to
		}
	}
	p.addr = to
	for _, a := range join {
		p.args = append(p.args, "--join", a)
	}
}

// findEachOther waits until each running node lists all running nodes as active, at their current addresses.
func (c *cluster) findEachOther() {
	c.t.Helper()
	for _, p := range c.alive() {
		c.eventually(60*time.Second, func() error {
			s, err := c.status(p)
			if err != nil {
				return err
			}
			for _, o := range c.alive() {
				isListed := func(n statusNode) bool { return n.Address == o.addr && n.State == "active" }
				if !slices.ContainsFunc(s.Nodes, isListed) {
					return fmt.Errorf("%s at %s does not find %s at %s: %+v", p.name, p.addr, o.name, o.addr, s.Nodes)
				}
			}
			return nil
		})
	}
}

// wantServing checks that every running node serves a write and a read of the key.
func (c *cluster) wantServing(key string) {
	c.t.Helper()
	for _, p := range c.alive() {
		cl := c.client(p.addr)
		c.eventually(60*time.Second, func() error {
			ctx, cancel := context.WithTimeout(c.t.Context(), 10*time.Second)
			defer cancel()
			if _, err := cl.Put(ctx, key, p.name); err != nil {
				return err
			}
			got, err := cl.Get(ctx, key)
			if err == nil && (len(got.Kvs) != 1 || string(got.Kvs[0].Value) != p.name) {
				err = errors.New("another value than was written")
			}
			return err
		})
	}
}

// Three nodes, including the node through which all have joined, restart at new addresses without --join. During each
// move another node is down, and so misses the new address. All nodes must find each other again.
func TestNodesThatMoveAreFoundAgain(t *testing.T) {
	t.Parallel()
	c := startViaFirstNode(t, 5)
	to := freeAddrs(t, 3)
	for turn, at := range []struct{ moves, down int }{{0, 1}, {2, 3}, {4, 0}} {
		moved, away := c.procs[at.moves], c.procs[at.down]
		away.kill()
		moved.kill()
		moved.move(to[turn]) // without --join
		moved.start()
		c.findEachOther()
		away.start()
		c.findEachOther()
		c.wantServing(fmt.Sprintf("turn%d", turn))
	}
}

// All nodes restart at new addresses at once, and each knows only a DNS name of the previous node. They must find each
// other although no range has a leader that could spread the addresses.
func TestClusterThatMovedAsAWholeFindsItself(t *testing.T) {
	t.Parallel()
	c := startViaFirstNode(t, 5)
	c.wantServing("before")
	for _, p := range c.procs {
		p.kill()
	}
	to := freeAddrs(t, len(c.procs))
	for i, p := range c.procs {
		if i == 0 {
			p.move(to[0])
		} else {
			_, port, err := net.SplitHostPort(to[i-1])
			if err != nil {
				t.Fatal(err)
			}
			p.move(to[i], "dns:localhost:"+port)
		}
	}
	for _, p := range slices.Backward(c.procs) { // each node starts before the node that its --join names
		p.start()
	}
	c.findEachOther()
	c.wantServing("after")
	// They need no --join from now on.
	for i, p := range c.procs {
		p.kill()
		if i > 0 {
			p.move(p.addr)
		}
	}
	for _, p := range c.procs {
		p.start()
	}
	c.findEachOther()
	c.wantServing("at the end")
}
