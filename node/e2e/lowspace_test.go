package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// smallDisks is a cluster of three nodes with one shard. Each store has a file system of 256 MiB.
type smallDisks struct {
	*cluster
	etcd  *clientv3.Client
	lease clientv3.LeaseID
}

// The history of a few keys fills all disks. A compaction is enough to make writes work again.
func TestHistoryFillsAllDisks(t *testing.T) {
	c := startOnSmallDisks(t)
	c.writeUntilRefused(20 /* keys */)
	c.wantAllButPuts()
	c.compact()
	c.awaitSpace()

	// Live keys fill the disks. Rewriting them all at once would need as much space again.
	c.writeUntilRefused(1 << 30 /* keys */)
	for _, p := range c.procs {
		_, err := c.etcd.Defragment(c.ctx(), p.addr)
		mustDo(t, err)
	}
	for _, prefix := range []string{"full/1", "full/3", "full/5", "full/7"} {
		_, err := c.etcd.Delete(c.ctx(), prefix, clientv3.WithPrefix())
		mustDo(t, err)
	}
	c.compact()
	c.awaitSpace()
}

// Another process takes the last byte of one disk, and then of all.
func TestOtherProcessFillsDisks(t *testing.T) {
	c := startOnSmallDisks(t)
	first := c.leader()
	c.fill(first)
	for i := range 30 {
		_, err := c.etcd.Put(c.ctx(), fmt.Sprint("full/", i), randomValue(100_000))
		mustDo(t, err)
	}
	c.awaitOutput(`PROBLEM: .*`+first.name+`.*short of space`, "status")
	for _, p := range c.procs {
		c.fill(p)
	}
	c.writeUntilRefused(20 /* keys */)
	c.wantAllButPuts()
	for _, p := range c.procs {
		p.kill()
		c.fill(p)
	}
	for _, p := range c.procs {
		p.start()
	}
	c.waitReplicated(3)
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db2")
	c.compact()
	for _, p := range c.procs {
		mustDo(t, os.Remove(p.store+".filler"))
	}
	c.awaitSpace()
}

func startOnSmallDisks(t *testing.T) *smallDisks {
	c, addrs, sockets := &smallDisks{cluster: &cluster{t: t}}, freeAddrs(t, 6), shortDir(t)
	for i, addr := range addrs[:3] {
		disk, name := mountDisk(t, "256m"), fmt.Sprint("db", i+1)
		socket, endpoint := filepath.Join(sockets, name), addrs[3+i]
		c.background(currentPrograms(t).shardKV,
			fmt.Sprintf("serve --dir %s --listen %s --socket %s", dataDir(t), endpoint, socket))
		p := newProc(t, name, addr, "--name", name, "--join", strings.Join(addrs[:3], ","), "--bootstrap-expect", "3",
			"--agent", "group=orders,socket="+socket+",endpoint="+endpoint)
		p.store = filepath.Join(disk, "store")
		p.args[2] = p.store
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	c.awaitOutput(`(?s)(active.*){3}`, "status")
	c.wantOutput("exit 0", "shard-group create orders --shards 1 --wait")
	c.etcd = c.client()
	lease, err := c.etcd.Grant(c.ctx(), 600 /* seconds */)
	mustDo(t, err)
	c.lease = lease.ID
	return c
}

// mountDisk returns the directory of a new file system.
func mountDisk(t *testing.T, size string) string {
	if os.Geteuid() != 0 {
		t.Skip("SKIPPED: a small file system can be mounted by root only; run this test as root, as CI does")
	}
	dir := t.TempDir()
	mustDo(t, syscall.Mount("tmpfs", dir, "tmpfs", 0 /* flags */, "size="+size))
	t.Cleanup(func() { mustDo(t, syscall.Unmount(dir, syscall.MNT_DETACH)) })
	return dir
}

func (c *smallDisks) ctx() context.Context { return keyspaceCtx(c.t, "default") }

// fill takes all free space beside a node's store.
func (c *cluster) fill(p *proc) {
	f, err := os.OpenFile(p.store+".filler", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	mustDo(c.t, err)
	defer f.Close()
	for block := make([]byte, 1<<20); err == nil; {
		_, err = f.Write(block)
	}
	if !errors.Is(err, syscall.ENOSPC) {
		c.t.Fatalf("got %v, want a full disk", err)
	}
}

// writeUntilRefused writes values of 100 KB until puts have been refused for two seconds.
func (c *smallDisks) writeUntilRefused(keys int) {
	const writers, patience = 8, 4 * time.Minute // a busy machine needs more than a minute to fill the disks
	ctx, cancel := context.WithTimeout(c.t.Context(), patience)
	defer cancel()
	next, refusedSince := make([]int, writers), time.Now()
	c.eventually(patience, func() error {
		before := fmt.Sprint(next)
		err := inParallel(writers, func(w int) error {
			for ; ; next[w]++ {
				key := fmt.Sprint("full/", (next[w]*writers+w)%keys)
				if _, err := c.etcd.Put(ctx, key, randomValue(100_000)); err != nil {
					return err
				}
			}
		})
		if alive := len(c.alive()); alive < len(c.procs) {
			c.t.Fatalf("%d nodes are left after %v puts, want all; the last error: %v", alive, next, err)
		}
		if fmt.Sprint(next) != before || !errors.Is(err, rpctypes.ErrNoSpace) {
			refusedSince = time.Now()
		}
		if time.Since(refusedSince) < 2*time.Second {
			return fmt.Errorf("puts are not refused for long; the last error: %w", err)
		}
		return nil
	})
	c.t.Logf("refused after %v puts", next)
}

// wantAllButPuts checks what must work on full disks, including the failover of a shard and the restart of a node.
func (c *smallDisks) wantAllButPuts() {
	t := c.t
	if _, err := c.etcd.Grant(c.ctx(), 60 /* seconds */); !errors.Is(err, rpctypes.ErrNoSpace) {
		t.Errorf("grant of a lease: got %v, want %v", err, rpctypes.ErrNoSpace)
	}
	_, err := c.etcd.KeepAliveOnce(c.ctx(), c.lease)
	mustDo(t, err)
	for _, op := range []clientv3.Op{clientv3.OpGet("full/1"), clientv3.OpDelete("full/1")} {
		_, err := c.etcd.Do(c.ctx(), op)
		mustDo(t, err)
	}
	c.wantOutput(`PROBLEM: .*short of space`, "status")
	c.wantOutput("exit 0", "policy set balance=off")
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db3")
	old := c.nodeAt(c.procs[2].addr)
	routes := c.shardMap(c.goClient(c.procs[0].addr), "orders", "" /* cache */)
	c.procs[2].kill()
	awaitLeaders(t, routes, old)
	c.procs[2].start()
	c.awaitOutput("exit 0", "shard transfer orders/0 --to db3")
}

func (c *smallDisks) compact() {
	resp, err := c.etcd.Get(c.ctx(), "any")
	mustDo(c.t, err)
	_, err = c.etcd.Compact(c.ctx(), resp.Header.Revision)
	mustDo(c.t, err)
}

// awaitSpace waits until every node has space again, and accepts a put.
func (c *smallDisks) awaitSpace() {
	began := time.Now()
	for _, p := range c.procs {
		cl := c.client(p.addr)
		c.eventually(time.Minute, func() error {
			if _, err := cl.Put(c.ctx(), "after", ""); err != nil {
				return err
			}
			if short, ok := metrics(c.t, p)["cairn_disk_short"]; !ok || short != 0 {
				return fmt.Errorf("%s is short of space", p.name)
			}
			return nil
		})
	}
	c.t.Logf("all nodes have space after %.1f s", time.Since(began).Seconds())
}
