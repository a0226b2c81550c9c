package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// damagingProxy forwards connections, and changes bits in both directions while it is active.
type damagingProxy struct {
	active  atomic.Bool
	changed atomic.Int64
}

const intactValue = "a value that must arrive as it was written"

func (d *damagingProxy) listen(t *testing.T, address, target string) {
	listener, err := net.Listen("tcp", address)
	mustDo(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for {
			in, err := listener.Accept()
			if err != nil {
				return
			}
			out, err := net.Dial("tcp", target)
			if err != nil {
				_ = in.Close()
				continue
			}
			go d.forward(in, out)
			go d.forward(out, in)
		}
	}()
}

// forward damages every tenth value, and any byte of every hundredth other read.
func (d *damagingProxy) forward(from, to net.Conn) {
	defer to.Close()
	buffer := make([]byte, 32<<10)
	for {
		n, err := from.Read(buffer)
		if err != nil {
			return
		}
		at, oneIn := bytes.Index(buffer[:n], []byte(intactValue)), 10
		if at < 0 {
			at, oneIn = rand.N(n), 100
		}
		if d.active.Load() && rand.N(oneIn) == 0 {
			buffer[at] ^= 1 << rand.N(8)
			d.changed.Add(1)
		}
		if _, err := to.Write(buffer[:n]); err != nil {
			return
		}
	}
}

// wantIntact checks the values below a prefix through each node, and that there are at least so many.
func (c *cluster) wantIntact(endpoints []string, prefix string, least int) {
	c.t.Helper()
	for _, endpoint := range endpoints {
		cl := c.client(endpoint)
		for _, consistency := range [][]clientv3.OpOption{nil, {clientv3.WithSerializable()}} {
			var got *clientv3.GetResponse
			c.eventually(time.Minute, func() (err error) {
				got, err = cl.Get(c.t.Context(), prefix, append(consistency, clientv3.WithPrefix())...)
				return err
			})
			if len(got.Kvs) < least {
				c.t.Fatalf("%s: got %d keys, want at least %d", endpoint, len(got.Kvs), least)
			}
			for _, kv := range got.Kvs {
				if string(kv.Value) != intactValue {
					c.t.Fatalf("%s: key %q: got %q, want %q", endpoint, kv.Key, kv.Value, intactValue)
				}
			}
		}
	}
}

func TestChangedBytesBetweenNodesDoNoHarm(t *testing.T) {
	addrs, proxy, c := freeAddrs(t, 6), &damagingProxy{}, &cluster{t: t}
	for i, advertised := range addrs[3:] {
		proxy.listen(t, advertised, addrs[i])
		c.procs = append(c.procs, newProc(t, fmt.Sprint("node", i+1), addrs[i], "--insecure",
			"--advertise", advertised, "--join", strings.Join(addrs[3:], ","), "--bootstrap-expect", "3"))
		c.procs[i].start()
	}
	c.waitReplicated(3)
	cl, written := c.client(), 0
	proxy.active.Store(true)
	for i, began := 0, time.Now(); written < 100 || proxy.changed.Load() < 40; i++ {
		if time.Since(began) > 3*time.Minute {
			t.Fatalf("got only %d writes and %d changed bits", written, proxy.changed.Load())
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		if _, err := cl.Put(ctx, fmt.Sprint("key", i), intactValue); err == nil {
			written++
		}
		cancel()
	}
	proxy.active.Store(false)
	if alive := len(c.alive()); alive != 3 {
		t.Fatalf("%d nodes are running, want 3", alive)
	}
	c.wantIntact(c.endpoints(), "key", written)
	c.awaitConsistent()
	noticed := c.sumOf("cairn_peer_connections_damaged_total")
	t.Logf("%d writes, %d changed bits, %v connections closed", written, proxy.changed.Load(), noticed)
	if noticed == 0 {
		t.Error("no node has counted a damaged connection")
	}
}

func (c *cluster) awaitConsistent() {
	c.t.Helper()
	c.eventually(time.Minute, func() error {
		if found, code := c.check(); code != 0 {
			return fmt.Errorf("cairn debug check: exit %d, %+v", code, found)
		}
		return nil
	})
}

func (c *cluster) sumOf(metric string) (sum float64) {
	for _, p := range c.alive() {
		sum += metrics(c.t, p)[metric]
	}
	return sum
}

// awaitDiverged waits until the metric and cairn status report so many replicas that differ.
func (c *cluster) awaitDiverged(limit time.Duration, want int) {
	c.t.Helper()
	c.eventually(limit, func() error {
		if got := c.sumOf("cairn_replicas_diverged"); got != float64(want) {
			return fmt.Errorf("got %v replicas that differ, want %d", got, want)
		}
		if out, _ := cairnAt(c.procs[0], "status"); strings.Count(out, "differs from the majority") != want {
			return errors.New(out)
		}
		return nil
	})
}

// startDiverged returns a cluster whose last node has a wrong value for the key "a" in range 100, and the flags.
func startDiverged(t *testing.T, flags ...string) (c *cluster, bound []string, victim *proc) {
	c, bound = startKeyspaces(t)
	victim = c.procs[2]
	node := c.nodeOf(victim)
	_, err := c.client(bound...).Put(t.Context(), "a", intactValue)
	mustDo(t, err)
	c.wantIntact(bound, "a", 1)
	victim.term()
	corruptValue(t, victim, "a")
	victim.args = append(victim.args, flags...)
	victim.start()
	c.waitUp(node)
	return c, bound, victim
}

func TestNodesFindReplicaThatDiffers(t *testing.T) {
	c, bound, victim := startDiverged(t)
	node := c.nodeOf(victim)
	c.awaitDiverged(2*time.Minute, 1)
	c.wantIntact(bound, "a", 1)
	t.Log(cairnAt(victim, "status"))

	victim.kill()
	victim.start()
	c.wantIntact(bound, "a", 1)
	c.waitUp(node)
	c.awaitDiverged(5*time.Second, 1)
	c.cairn("range", "split", "--keyspace", "shards", "--key", "0") // moves the key to a new range
	c.wantIntact(bound, "a", 1)

	// The repair of docs/how-to/troubleshoot/damaged-data.md#a-replica-differs-from-the-others.
	victim.term()
	mustDo(t, os.Rename(victim.store, victim.store+".differs"))
	victim.args = append(victim.args, "--replace-lost")
	victim.start()
	c.awaitConsistent()
	c.awaitDiverged(5*time.Second, 0)
	c.wantIntact(bound, "a", 1)
}

func TestLeaderThatDiffersStopsServing(t *testing.T) {
	c, bound, victim := startDiverged(t)
	cl := c.client(bound[2])
	c.transferTo(victim, "100")
	live := cl.Watch(t.Context(), "a", clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	<-live
	if found, code := c.check(); code != 3 {
		t.Fatalf("cairn debug check: got exit %d and %+v, want 3", code, found)
	}
	c.wantIntact(bound, "a", 1)
	c.awaitDiverged(5*time.Second, 1)
	if past := <-cl.Watch(t.Context(), "a", clientv3.WithRev(1)); string(past.Events[0].Kv.Value) != intactValue {
		t.Errorf("a watch of the past got %v, want %q", past.Events, intactValue)
	}
	put, err := cl.Put(t.Context(), "a", "new", clientv3.WithPrevKV())
	mustDo(t, err)
	event := (<-live).Events[0]
	if string(event.PrevKv.Value) != intactValue || string(put.PrevKv.Value) != intactValue {
		t.Errorf("got the previous values %q and %q, want %q", event.PrevKv.Value, put.PrevKv.Value, intactValue)
	}

	// The finding ends when the wrong version is gone.
	_, err = cl.Compact(t.Context(), put.Header.Revision)
	mustDo(t, err)
	c.awaitDiverged(time.Minute, 0)
}

func TestPreferredLeaderThatDiffersLeadsOnlyAfterRepair(t *testing.T) {
	c, bound, victim := startDiverged(t, "--attribute", "best")
	if found, code := c.check(); code != 3 {
		t.Fatalf("cairn debug check: got exit %d and %+v, want 3", code, found)
	}
	awaitLeader := func(id uint64, wantVictim bool) (term uint64) {
		c.eventually(5*time.Minute, func() error {
			s, err := c.status(c.procs[0])
			if err != nil {
				return err
			}
			for _, r := range s.Ranges {
				if r.ID == id && r.Leader.Node != 0 && (r.Leader.Address == victim.addr) == wantVictim {
					term = r.Leader.Term
					return nil
				}
			}
			return fmt.Errorf("range %d: got %+v, want leadership of the victim = %t", id, s.Ranges, wantVictim)
		})
		return term
	}
	c.cairn("policy", "set", "--keyspace", "shards", "leaders=+best")
	before := awaitLeader(100, false /* wantVictim */)
	awaitLeader(101, true /* wantVictim */)
	<-time.After(time.Minute)
	if after := awaitLeader(100, false /* wantVictim */); after != before {
		t.Errorf("got %d changes of the leader, want none", after-before)
	}

	cl := c.client(bound[0])
	put, err := cl.Put(t.Context(), "a", "new")
	mustDo(t, err)
	_, err = cl.Compact(t.Context(), put.Header.Revision)
	mustDo(t, err)
	awaitLeader(100, true /* wantVictim */)
}

// replaceStore replaces a node by one with an empty store, and waits until snapshots have rebuilt its replicas.
func (c *cluster) replaceStore(p *proc) {
	c.t.Helper()
	old := c.nodeOf(p)
	p.term()
	mustDo(c.t, os.RemoveAll(p.store))
	args := p.args
	p.args = append(p.args, "--replace-lost")
	p.start()
	p.args = args
	c.eventually(time.Minute, func() error {
		s, err := c.status(c.procs[0])
		if err != nil {
			return err
		}
		for _, r := range s.Ranges {
			for _, replica := range r.Replicas {
				if replica.Node == old || replica.Role != "voter" || len(r.Replicas) != 3 {
					return fmt.Errorf("range %d has the replicas %+v", r.ID, r.Replicas)
				}
			}
		}
		return nil
	})
}

// awaitComparisons waits until a node has compared so many replicas with all others, and found them right.
func (c *cluster) awaitComparisons(p *proc, want float64) {
	c.t.Helper()
	c.eventually(3*time.Minute, func() error {
		if got := metrics(c.t, p)["cairn_replicas_compared_total"]; got < want {
			return fmt.Errorf("got %v comparisons, want %v", got, want)
		}
		return nil
	})
}

func TestDamagedReplicaAndItsCopyDoNotOutvoteCorrectOne(t *testing.T) {
	c, bound, victim := startDiverged(t, "--attribute", "best")
	c.cairn("policy", "set", "--keyspace", "shards", "leaders=+best")
	c.transferTo(victim, "100")
	c.replaceStore(c.procs[1])
	wantNoMajority := func(when string) {
		t.Helper()
		if found, code := c.check(); code != 3 || len(found.Findings) != 3 {
			t.Fatalf("%s: got exit %d and %+v, want a finding for each replica", when, code, found)
		}
		got, err := c.client(bound[0]).Get(t.Context(), "a", clientv3.WithSerializable())
		if err != nil || string(got.Kvs[0].Value) != intactValue {
			t.Fatalf("%s: got %v, %v from the correct node, want %q", when, got, err, intactValue)
		}
	}
	wantNoMajority("after the snapshot")
	c.cairn("range", "split", "--keyspace", "shards", "--key", "0") // moves the key to a new range
	wantNoMajority("after a split")
	c.awaitComparisons(c.procs[1], 7) // confirms all other ranges
	c.cairn("range", "merge", "--keyspace", "shards", "--key", "0")
	wantNoMajority("after a merge")

	// The repair of docs/how-to/troubleshoot/damaged-data.md#no-majority-shows-which-is-right.
	cl := c.client(bound[0])
	put, err := cl.Put(t.Context(), "a", intactValue)
	mustDo(t, err)
	_, err = cl.Compact(t.Context(), put.Header.Revision)
	mustDo(t, err)
	c.awaitDiverged(2*time.Minute, 0)
	c.wantIntact(bound, "a", 1)
}

func TestCopyHelpsToOutvoteAfterItHasAgreedWithAll(t *testing.T) {
	c, bound := startKeyspaces(t)
	_, err := c.client(bound...).Put(t.Context(), "a", intactValue)
	mustDo(t, err)
	c.replaceStore(c.procs[1])
	c.awaitComparisons(c.procs[1], 7)
	victim := c.procs[2]
	victim.term()
	corruptValue(t, victim, "a")
	victim.start()
	c.eventually(time.Minute, func() error { _, err := c.status(victim); return err })
	c.awaitDiverged(2*time.Minute, 1)
	c.wantIntact(bound, "a", 1)
}
