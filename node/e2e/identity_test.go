package e2e

import (
	"context"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"
)

// copyStore copies the store of a stopped node, and returns a function that puts the copy back in its place.
func copyStore(t *testing.T, p *proc) (restore func()) {
	t.Helper()
	backup := p.store + ".copy"
	if err := os.CopyFS(backup, os.DirFS(p.store)); err != nil {
		t.Fatal(err)
	}
	return func() {
		t.Helper()
		if err := os.RemoveAll(p.store); err != nil {
			t.Fatal(err)
		}
		if err := os.CopyFS(p.store, os.DirFS(backup)); err != nil {
			t.Fatal(err)
		}
	}
}

// put writes a key through the given endpoints, or through any node, and retries until the write succeeds.
func (c *cluster) put(key, value string, endpoints ...string) {
	c.t.Helper()
	cl := c.client(endpoints...)
	c.eventually(60*time.Second, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		_, err := cl.Put(ctx, key, value)
		return err
	})
}

// wantKey waits until the cluster serves a linearizable read of a key, and fails if the value differs.
func (c *cluster) wantKey(key, value string) {
	c.t.Helper()
	cl := c.client()
	c.eventually(60*time.Second, func() error {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		resp, err := cl.Get(ctx, key)
		if err == nil && (len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != value) {
			c.t.Fatalf("acknowledged %s=%s, read %v", key, value, resp.Kvs)
		}
		return err
	})
}

// wantRefused waits for the exit of a node that must not run, and checks that its log contains each of the words.
func (p *proc) wantRefused(words ...string) {
	p.t.Helper()
	if code := p.wait(30 * time.Second); code != 10 { // exitPermanent: a restart would not help
		p.t.Errorf("%s: exit code %d, want 10", p.name, code)
	}
	for _, w := range words {
		if !strings.Contains(p.log.String(), w) {
			p.t.Errorf("the log of %s does not contain %q", p.name, w)
		}
	}
	if strings.Contains(p.log.String(), "goroutine ") {
		p.t.Errorf("%s printed a stack trace", p.name)
	}
}

// An acknowledged write is on nodes 1 and 3. Then node 3's store is replaced by an old copy. Once started, the copy has
// the same start count as the lost store. It would form a majority with node 2, which lacks the write.
func TestOldCopyOfAStoreIsRefused(t *testing.T) {
	for name, firstStays := range map[string]bool{"node 1 is up": true, "node 1 comes back later": false} {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, 3)
			one, two, three := c.procs[0], c.procs[1], c.procs[2]
			three.term()
			restore := copyStore(t, three)
			three.start()
			// While node 1 is paused, a write needs nodes 2 and 3. So node 2 is sure to have seen this start of node 3.
			if err := one.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
				t.Fatal(err)
			}
			c.put("before", "1", two.addr, three.addr)
			if err := one.cmd.Process.Signal(syscall.SIGCONT); err != nil {
				t.Fatal(err)
			}
			two.kill()
			c.put("acknowledged", "yes")
			three.kill()
			if !firstStays {
				one.kill()
			}
			restore()
			three.start()
			two.start()
			three.wantRefused("older copy", "--replace-lost")
			if !firstStays {
				one.start()
			}
			c.wantKey("acknowledged", "yes")
		})
	}
}

// Three nodes come back with each other's addresses, as containers do.
func TestNodesComeBackWithEachOthersAddresses(t *testing.T) {
	c := startCluster(t, 3)
	c.put("before", "1")
	for _, p := range c.procs {
		p.kill()
	}
	one, two, three := c.procs[0], c.procs[1], c.procs[2]
	a, b, d := one.addr, two.addr, three.addr
	one.move(b, a, b, d)
	two.move(d, a, b, d)
	three.move(a, a, b, d)
	for _, p := range c.procs {
		p.start()
	}
	c.findEachOther()
	c.wantKey("before", "1")
	c.wantServing("after")
}

// A second process starts on a copy of node 3's store while node 3 runs. Whether the copy is old or current, the second
// process exits, and node 3 continues.
func TestSecondProcessOnACopyIsRefused(t *testing.T) {
	c := startCluster(t, 3)
	three := c.procs[2]
	second := func(name string) *proc {
		t.Helper()
		p := newProc(t, name, freeAddrs(t, 1)[0], "--join", c.procs[0].addr)
		if err := os.CopyFS(p.store, os.DirFS(three.store)); err != nil {
			t.Fatal(err)
		}
		return p
	}
	three.term()
	older := second("older")
	three.start()
	c.waitReplicated(3)
	older.start()
	older.wantRefused("is already running at " + three.addr)

	if err := three.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	running := second("running") // like a disk snapshot, this copy includes the current start of node 3
	if err := three.cmd.Process.Signal(syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	c.waitReplicated(3)
	running.start()
	running.wantRefused("is already running at " + three.addr)
	c.wantServing("after")
}
