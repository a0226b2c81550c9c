package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/cairndb/cairn/internal/base"
)

// indexedRange is a range as `cairn range ls -o json` prints it.
type indexedRange struct {
	ID         uint64 `json:"id"`
	Keyspace   string `json:"keyspace"`
	Start      string `json:"start"`
	End        string `json:"end"`
	Generation uint64 `json:"generation"`
	FrozenFor  uint64 `json:"frozen_for"`
	Absorbing  uint64 `json:"absorbing"`
}

// rangeCommand runs a command that prints ranges against a running node, and decodes the output.
func (c *cluster) rangeCommand(args ...string) (rs []indexedRange, err error) {
	out, err := run(time.Minute, append(args, "-o", "json", "--host", c.alive()[0].addr)...)
	if err == nil {
		err = json.Unmarshal([]byte(out), &rs)
	}
	return rs, err
}

// createSharded creates a sharded keyspace, and splits it at the given keys.
func (c *cluster) createSharded(name string, at ...string) {
	c.t.Helper()
	if _, err := run(30*time.Second, "keyspace", "create", name, "--sharded", "--host", c.procs[0].addr); err != nil {
		c.t.Fatal(err)
	}
	for _, key := range at {
		c.splitAt(name, key)
	}
}

// splitAt splits a range at a key, unless a range already starts there.
func (c *cluster) splitAt(keyspace, key string) {
	c.t.Helper()
	c.eventually(30*time.Second, func() error {
		if rs, err := c.rangeCommand("range", "ls", "--keyspace", keyspace); err == nil &&
			slices.ContainsFunc(rs, func(r indexedRange) bool { return r.Start == key }) {
			return nil
		}
		_, err := c.rangeCommand("range", "split", "--keyspace", keyspace, "--key", key)
		return err
	})
}

// awaitRanges waits until want ranges cover a keyspace without gaps, and no merge is in progress. If want is 0, it
// accepts any number of ranges.
func (c *cluster) awaitRanges(limit time.Duration, keyspace string, want int) (rs []indexedRange) {
	c.t.Helper()
	c.eventually(limit, func() (err error) {
		if rs, err = c.rangeCommand("range", "ls", "--keyspace", keyspace); err != nil {
			return err
		}
		end := ""
		for i, r := range rs {
			switch {
			case r.FrozenFor != 0 || r.Absorbing != 0:
				return fmt.Errorf("r%d is frozen for r%d, or subsuming r%d", r.ID, r.FrozenFor, r.Absorbing)
			case r.Start != end || (r.End == "") != (i == len(rs)-1):
				return fmt.Errorf("the ranges do not tile: %+v", rs)
			}
			end = r.End
		}
		if want != 0 && len(rs) != want {
			return fmt.Errorf("%d ranges: %+v", len(rs), rs)
		}
		return nil
	})
	return rs
}

// Ranges are split and merged under load, and no request fails or misses a write. An impossible merge is refused with
// the reason.
func TestMergeByHand(t *testing.T) {
	c := startCluster(t, 3)
	c.createSharded("shards")
	p := startPaced(c, "shards", 8, 40, 10*time.Millisecond)
	const rounds = 4
	for range rounds {
		c.splitAt("shards", "key/00160")
		two := c.awaitRanges(20*time.Second, "shards", 2)
		dry, err := c.rangeCommand("range", "merge", "--keyspace", "shards", "--key", "key/00000", "--dry-run")
		if err != nil || len(dry) != 1 || dry[0].ID != two[0].ID || dry[0].End != "" {
			t.Fatalf("a dry run says %+v, %v", dry, err)
		}
		c.awaitRanges(20*time.Second, "shards", 2)
		before, _ := p.results()
		whole, err := c.rangeCommand("range", "merge", "--keyspace", "shards", "--key", "key/00000")
		if err != nil || len(whole) != 1 || whole[0].ID != two[0].ID || whole[0].Start != "" || whole[0].End != "" ||
			whole[0].Generation <= max(two[0].Generation, two[1].Generation) {
			t.Fatalf("%+v became %+v, %v", two, whole, err)
		}
		c.awaitRanges(20*time.Second, "shards", 1)
		c.eventually(20*time.Second, func() error {
			if ops, _ := p.results(); ops < before+500 {
				return fmt.Errorf("%d operations since", ops-before)
			}
			return nil
		})
	}
	p.end()
	ops, err := p.results()
	if err != nil {
		t.Errorf("of %d operations some failed: %v", ops, err)
	}
	t.Logf("%d operations, %d splits and merges", ops, rounds)
	c.splitAt("shards", "m")
	for _, refusal := range []struct {
		keyspace, key, says string
	}{
		{"shards", "z", "has no right neighbour"},
		{"default", "a", "always has a single range"},
		{"unknown", "a", "unknown"},
	} {
		for _, dry := range [][]string{nil, {"--dry-run"}} {
			_, err := c.rangeCommand(
				append([]string{"range", "merge", "--keyspace", refusal.keyspace, "--key", refusal.key},
					dry...)...)
			if err == nil || !strings.Contains(err.Error(), refusal.says) {
				t.Errorf("%s %s %v: %v", refusal.keyspace, refusal.key, dry, err)
			}
		}
	}
	c.awaitRanges(20*time.Second, "shards", 2)
}

// reshaper repeatedly splits and merges a keyspace through random nodes, until it is stopped.
type reshaper struct {
	stop   context.CancelFunc
	wg     sync.WaitGroup
	mu     sync.Mutex
	merges int
	failed int
}

func startReshaper(c *cluster, keyspace, at string) *reshaper {
	ctx, cancel := context.WithCancel(c.t.Context())
	s := &reshaper{stop: cancel}
	s.wg.Go(func() {
		for ctx.Err() == nil {
			host := c.procs[rand.IntN(len(c.procs))].addr
			// The range may be split already.
			_, _ = run(20*time.Second, "range", "split", "--keyspace", keyspace, "--key", at, "--host", host)
			_, err := run(20*time.Second, "range", "merge", "--keyspace", keyspace, "--key", "a", "--host", host)
			s.mu.Lock()
			if err == nil {
				s.merges++
			} else {
				s.failed++
			}
			s.mu.Unlock()
		}
	})
	return s
}

func (s *reshaper) end() {
	s.stop()
	s.wg.Wait()
}

// A keyspace is split and merged continuously, and the leader of one of its ranges is killed at random moments. Soon
// afterward, no range is stuck in a merge, and every acknowledged write exists.
func TestMergesSurviveKills(t *testing.T) {
	c := startCluster(t, 3)
	c.createSharded("shards")
	ctx := metadata.AppendToOutgoingContext(t.Context(), "cairn-keyspace", "shards")
	w := startWrites(ctx, c, "a/", "z/")
	s := startReshaper(c, "shards", "m")
	for range 5 {
		before := w.count()
		c.eventually(60*time.Second, func() error {
			if n := w.count() - before; n < 200 {
				return fmt.Errorf("%d writes", n)
			}
			return nil
		})
		victim := c.randomLeader()
		<-time.After(rand.N(300 * time.Millisecond)) // a merge takes about 300 ms
		victim.kill()
		c.eventually(30*time.Second, func() error { // the others continue without it
			if n := w.count() - before; n < 300 {
				return fmt.Errorf("%d writes", n)
			}
			return nil
		})
		victim.start()
	}
	s.end()
	c.awaitRanges(20*time.Second, "shards", 0)
	w.end()
	c.awaitRanges(20*time.Second, "shards", 0)
	for _, p := range c.procs {
		w.verify(ctx, c.client(p.addr))
	}
	t.Logf("%d merges, %d not done or not known; %d writes, %d failed or not known",
		s.merges, s.failed, w.count(), w.fails)
	if s.merges == 0 {
		t.Error("nothing was merged")
	}
}

// randomLeader returns the leader of a random range of a user-created keyspace.
func (c *cluster) randomLeader() (found *proc) {
	c.t.Helper()
	c.eventually(30*time.Second, func() error {
		st, err := c.status(c.alive()[0])
		if err != nil {
			return err
		}
		var all []*proc
		for _, r := range st.Ranges {
			for _, p := range c.alive() {
				if r.ID > uint64(base.RangeDefault) && p.addr == r.Leader.Address {
					all = append(all, p)
				}
			}
		}
		if len(all) == 0 {
			return errors.New("no node leads it")
		}
		found = all[rand.IntN(len(all))]
		return nil
	})
	return found
}

// prefixWriters runs one client per prefix. Each client writes new keys, one after the other.
type prefixWriters struct {
	t    *testing.T
	stop context.CancelFunc
	wg   sync.WaitGroup

	mu    sync.Mutex
	acked []string
	fails int
}

func startWrites(ctx context.Context, c *cluster, prefixes ...string) *prefixWriters {
	ctx, cancel := context.WithCancel(ctx)
	w := &prefixWriters{t: c.t, stop: cancel}
	cl := c.client()
	for _, prefix := range prefixes {
		w.wg.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				key := fmt.Sprintf("%s%08d", prefix, n)
				op, done := context.WithTimeout(ctx, 5*time.Second)
				_, err := cl.Put(op, key, key)
				done()
				w.mu.Lock()
				if err == nil {
					w.acked = append(w.acked, key)
				} else {
					w.fails++
				}
				w.mu.Unlock()
			}
		})
	}
	return w
}

func (w *prefixWriters) count() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return len(w.acked)
}

func (w *prefixWriters) end() {
	w.stop()
	w.wg.Wait()
}

// verify checks that every acknowledged write can be read.
func (w *prefixWriters) verify(ctx context.Context, cl *clientv3.Client) {
	w.t.Helper()
	have := map[string]bool{}
	for from := "\x00"; ; {
		op, done := context.WithTimeout(ctx, 20*time.Second)
		resp, err := cl.Get(op, from, clientv3.WithFromKey(), clientv3.WithLimit(1000))
		done()
		if err != nil {
			w.t.Fatal(err)
		}
		for _, kv := range resp.Kvs {
			have[string(kv.Key)] = string(kv.Value) == string(kv.Key)
		}
		if len(resp.Kvs) == 0 || !resp.More {
			break
		}
		from = string(resp.Kvs[len(resp.Kvs)-1].Key) + "\x00"
	}
	missing := 0
	for _, key := range w.acked {
		if !have[key] {
			missing++
		}
	}
	if missing > 0 {
		w.t.Errorf("%d of %d acknowledged writes are missing", missing, len(w.acked))
	}
}

// Ranges that were split by size merge automatically once their data is deleted and compacted. Manual splits remain.
func TestSmallNeighboursMerge(t *testing.T) {
	c := startCluster(t, 3)
	c.createSharded("grown")
	c.cairn("policy", "set", "grown", "split_size=4000000")
	c.createSharded("cut", "m")
	ctx := metadata.AppendToOutgoingContext(t.Context(), "cairn-keyspace", "grown")
	cl := c.client()
	value := make([]byte, 64<<10)
	for i := range 500 { // about 30 MB, because data that is only in memory does not count toward a split
		for j := range value {
			value[j] = byte('a' + rand.IntN(26)) // random, so that compression saves little
		}
		op, done := context.WithTimeout(ctx, 10*time.Second)
		_, err := cl.Put(op, fmt.Sprintf("key/%05d", i), string(value))
		done()
		if err != nil {
			t.Fatal(err)
		}
	}
	c.eventually(60*time.Second, func() error {
		rs, err := c.rangeCommand("range", "ls", "--keyspace", "grown")
		if err == nil && len(rs) < 3 {
			err = fmt.Errorf("%d ranges", len(rs))
		}
		return err
	})
	rs := c.awaitRanges(20*time.Second, "grown", 0)
	t.Logf("%d ranges", len(rs))
	revision := int64(0)
	for i := range 500 {
		op, done := context.WithTimeout(ctx, 10*time.Second)
		resp, err := cl.Delete(op, fmt.Sprintf("key/%05d", i))
		done()
		if err != nil {
			t.Fatal(err)
		}
		revision = max(revision, resp.Header.Revision)
	}
	if _, err := cl.Compact(ctx, revision); err != nil {
		t.Fatal(err)
	}
	c.awaitRanges(120*time.Second, "grown", 1)
	c.awaitRanges(20*time.Second, "cut", 2)
	if _, err := cl.Put(ctx, "key/00250", "again"); err != nil {
		t.Fatal(err)
	}
	if resp, err := cl.Get(ctx, "", clientv3.WithPrefix()); err != nil || len(resp.Kvs) != 1 {
		t.Errorf("it holds %v, %v", resp, err)
	}
}

// The merge first tries to move the right range to the nodes of the left range, one of which is dead. It must notice
// when the left range gets a new replica.
func TestMergeOutlastsRepairOfNeighbor(t *testing.T) {
	c := startCluster(t, 4)
	c.awaitOutput(`(?s)(active.*){4}`, "status")
	c.cairn("policy", "set", "balance=off", "replace_after=5s", "failed_share=100%")
	c.cairn("keyspace", "create", "two", "--sharded")
	c.cairn("range", "split", "--keyspace", "two", "--key", "m")
	c.cairn("range", "move", "--range", "r100", "--to", "n1,n2,n4", "--wait")
	c.cairn("range", "move", "--range", "r101", "--to", "n1,n2,n3", "--wait")
	s, err := c.status(c.procs[0])
	mustDo(t, err)
	c.procs[slices.Index(c.endpoints(), s.Nodes[3].Address)].kill()
	c.cairn("range", "merge", "--keyspace", "two", "--key", "a")
}
