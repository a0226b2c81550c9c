package e2e

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
)

// This file tests Cairn's Go client against three nodes and a keyspace with several ranges.

func (c *cluster) goClient(endpoints ...string) *client.Client {
	c.t.Helper()
	if len(endpoints) == 0 {
		endpoints = c.endpoints()
	}
	cl, err := client.New(client.Config{Endpoints: endpoints})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = cl.Close() })
	return cl
}

// createWithClient creates a sharded keyspace with the Go client, and splits it at the keys.
func (c *cluster) createWithClient(ctx context.Context, name string, keys ...string) {
	c.t.Helper()
	cl := c.goClient()
	if _, err := cl.CreateKeyspace(ctx, name, false); err != nil {
		c.t.Fatalf("making %s: %v", name, err)
	}
	for _, key := range keys {
		if _, _, err := cl.SplitRange(ctx, name, key); err != nil {
			c.t.Fatalf("cutting %s at %s: %v", name, key, err)
		}
	}
}

// busiestLeader waits until every range has a leader and three voters. It returns the process that leads the most
// ranges of user-created keyspaces.
func (c *cluster) busiestLeader() (found *proc) {
	c.t.Helper()
	c.eventually(60*time.Second, func() error {
		s, err := c.status(c.alive()[0])
		if err != nil {
			return err
		}
		led := map[string]int{}
		for _, r := range s.Ranges {
			voters := 0
			for _, rep := range r.Replicas {
				if rep.Role == "voter" {
					voters++
				}
			}
			if voters != 3 || r.Leader.Node == 0 {
				return fmt.Errorf("range %d (%s): %d voters, leader %d", r.ID, r.Keyspace, voters, r.Leader.Node)
			}
			if r.ID >= base.FirstFreeID {
				led[r.Leader.Address]++
			}
		}
		found = nil
		for _, p := range c.alive() {
			if led[p.addr] > 0 && (found == nil || led[p.addr] > led[found.addr]) {
				found = p
			}
		}
		if found == nil {
			return errors.New("no range of a made keyspace is led by a node that is alive")
		}
		return nil
	})
	return found
}

func (c *cluster) othersThan(p *proc) (addrs []string) {
	for _, o := range c.procs {
		if o != p {
			addrs = append(addrs, o.addr)
		}
	}
	return addrs
}

func mustDo(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// scanAll returns the results of a scan, each as "key=value".
func scanAll(t *testing.T, ctx context.Context, kv client.KV, o client.ScanOptions) (out []string) {
	t.Helper()
	for p, err := range kv.Scan(ctx, o) {
		mustDo(t, err)
		out = append(out, p.Key+"="+string(p.Value))
	}
	return out
}

func TestGoClient(t *testing.T) {
	c := startCluster(t, 3)
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	c.createWithClient(ctx, "shards", "k2", "k4", "k6", "k8")
	// The client starts with a node other than the busiest leader, and must discover the leaders.
	cl := c.goClient(c.othersThan(c.busiestLeader())[0])
	kv := cl.Keyspace("shards")
	want := make([]string, 0, 500)
	for i := range 500 {
		key, value := fmt.Sprintf("k%d/%03d", i/50, i), fmt.Sprint(i)
		_, err := kv.Put(ctx, key, []byte(value))
		mustDo(t, err)
		got, found, err := kv.Get(ctx, key)
		if err != nil || !found || string(got.Value) != value || got.Version != 1 {
			t.Fatalf("%s: %+v, %v, %v", key, got, found, err)
		}
		want = append(want, key+"="+value)
	}
	if s := cl.Stats(); s.Direct < s.Sent*95/100 || s.Ambiguous != 0 {
		t.Errorf("not straight to the leader: %+v", s)
	}
	if got := scanAll(t, ctx, kv, client.ScanOptions{}); strings.Join(got, " ") != strings.Join(want, " ") {
		t.Errorf("scanned %d keys, want %d: %v", len(got), len(want), got)
	}
	t.Run("one revision", func(t *testing.T) { scanAtOneRevision(t, ctx, kv, want) })
	t.Run("transactions", func(t *testing.T) { transact(t, ctx, kv) })
	t.Run("refusals", func(t *testing.T) { refusals(t, ctx, cl, kv) })
	t.Run("stale", func(t *testing.T) { refreshStaleRoutes(t, ctx, c) })
	t.Run("default", func(t *testing.T) {
		first, err := cl.Put(ctx, "a", []byte("1"))
		mustDo(t, err)
		second, err := cl.Put(ctx, "a", []byte("2"))
		mustDo(t, err)
		if second != first+1 {
			t.Errorf("revisions %d, %d", first, second)
		}
	})
}

// A scan reads at the revision of its start, whatever is written during the scan.
func scanAtOneRevision(t *testing.T, ctx context.Context, kv client.KV, want []string) {
	n := 0
	for p, err := range kv.Scan(ctx, client.ScanOptions{}) {
		mustDo(t, err)
		if n == 0 {
			_, err := kv.Put(ctx, "k9/new", []byte("x"))
			mustDo(t, err)
			_, err = kv.Delete(ctx, "k5/250")
			mustDo(t, err)
		}
		if got := p.Key + "=" + string(p.Value); n >= len(want) || got != want[n] {
			t.Fatalf("key %d is %s", n, got)
		}
		n++
	}
	if n != len(want) {
		t.Errorf("%d keys, want %d", n, len(want))
	}
	count, revision, err := kv.Count(ctx, client.All())
	mustDo(t, err)
	if count != int64(len(want)) { // one key was added, and one was deleted
		t.Errorf("%d keys are counted", count)
	}
	options := client.ScanOptions{Span: client.Prefix("k5/"), Revision: revision}
	if again := scanAll(t, ctx, kv, options); len(again) != 49 {
		t.Errorf("%d keys below k5/ at revision %d", len(again), revision)
	}
}

func transact(t *testing.T, ctx context.Context, kv client.KV) {
	r, err := kv.Txn(ctx, client.Txn{
		If:   client.If(client.Absent("k3/lock")),
		Then: client.Do(client.PutOp("k3/lock", []byte("me")), client.GetOp("k3/lock")),
	})
	if err != nil || !r.Succeeded || string(r.Responses[1].GetResponseRange().Kvs[0].Value) != "me" {
		t.Fatalf("%+v, %v", r, err)
	}
	again, err := kv.Txn(ctx, client.Txn{
		If:   client.If(client.Unchanged("k3/lock", r.Revision), client.ValueIs("k3/lock", []byte("you"))),
		Then: client.Do(client.DeleteOp("k3/lock")),
	})
	if err != nil || again.Succeeded {
		t.Fatalf("%+v, %v", again, err)
	}
	both, err := kv.Txn(ctx, client.Txn{Then: client.Do(client.PutOp("k1/x", nil), client.PutOp("k5/x", nil))})
	mustDo(t, err)
	for _, key := range []string{"k1/x", "k5/x"} {
		if got, found, err := kv.Get(ctx, key); !found || err != nil || got.ModRevision != both.Revision {
			t.Errorf("%s after a transaction at revision %d: %v, %v", key, both.Revision, got, err)
		}
	}
}

func refusals(t *testing.T, ctx context.Context, cl *client.Client, kv client.KV) {
	got, _, err := kv.Get(ctx, "k0/001")
	mustDo(t, err)
	revision, err := kv.Put(ctx, "k0/001", []byte("newer"))
	mustDo(t, err)
	mustDo(t, kv.Compact(ctx, revision))
	compacted := client.Query{Span: client.Prefix("k0/"), Revision: got.ModRevision}
	if _, err := kv.GetRange(ctx, compacted); !errors.Is(err, client.ErrCompacted) {
		t.Errorf("a compacted revision: %v", err)
	}
	for _, err := range kv.Scan(ctx, client.ScanOptions{Revision: got.ModRevision}) {
		if !errors.Is(err, client.ErrCompacted) {
			t.Errorf("a scan at a compacted revision: %v", err)
		}
	}
	future := client.Query{Span: client.Prefix("a"), Revision: 1 << 40}
	if _, err := cl.GetRange(ctx, future); !errors.Is(err, client.ErrFutureRevision) {
		t.Errorf("a future revision: %v", err)
	}
	_, err = cl.Keyspace("nowhere").Put(ctx, "a", nil)
	var none *client.NoKeyspace
	if !errors.As(err, &none) || none.Name != "nowhere" {
		t.Errorf("no keyspace: %v", err)
	}
	if _, err := cl.DropKeyspace(ctx, "nowhere"); !errors.As(err, &none) {
		t.Errorf("dropping no keyspace: %v", err)
	}
}

// A client refreshes its cached routes after a split, after a merge, and after the keyspace was dropped and created
// again.
func refreshStaleRoutes(t *testing.T, ctx context.Context, c *cluster) {
	c.createWithClient(ctx, "old")
	c.wantOutput("exit 0", "policy set balance=off") // a leader that moves would make the routes stale again
	cl := c.goClient()
	kv := cl.Keyspace("old")
	put := func(value string) {
		t.Helper()
		for i := range 10 {
			_, err := kv.Put(ctx, fmt.Sprintf("k%d", i), []byte(value))
			mustDo(t, err)
		}
	}
	all := func(value string) {
		t.Helper()
		put(value)
		put(value) // the first round has detected the stale routes
		before := cl.Stats()
		put(value)
		if after := cl.Stats(); after.Direct-before.Direct != 10 || after.Sent-before.Sent != 10 {
			t.Errorf("%s: not healed: %+v, then %+v", value, before, after)
		}
		if got := scanAll(t, ctx, kv, client.ScanOptions{}); len(got) != 10 || got[7] != "k7="+value {
			t.Errorf("%s: scanned %v", value, got)
		}
	}
	other := c.goClient()
	all("whole")
	for _, key := range []string{"k3", "k6", "k8"} {
		_, _, err := other.SplitRange(ctx, "old", key)
		mustDo(t, err)
	}
	all("cut")
	_, err := other.MergeRange(ctx, "old", "k4")
	mustDo(t, err)
	all("merged")
	_, err = other.DropKeyspace(ctx, "old")
	mustDo(t, err)
	_, err = other.CreateKeyspace(ctx, "old", false)
	mustDo(t, err)
	// For up to two seconds, a node may still resolve the name to the dropped keyspace.
	c.eventually(30*time.Second, func() error {
		opctx, done := context.WithTimeout(ctx, time.Second)
		defer done()
		kvs, err := kv.GetRange(opctx, client.Query{})
		if err == nil {
			for _, p := range kvs.KVs {
				if string(p.Value) != "anew" {
					t.Fatalf("%s=%s of the dropped keyspace is there", p.Key, p.Value)
				}
			}
			_, err = kv.Put(opctx, "k0", []byte("anew"))
		}
		return err
	})
	all("anew")
}

// clientLoad writes distinct keys to all ranges, and records the outcome of each write.
type clientLoad struct {
	kv   client.KV
	wg   sync.WaitGroup
	stop context.CancelFunc

	mu         sync.Mutex
	outcomes   map[string]error // by key; nil for an acknowledged write
	acked      atomic.Int64
	violations chan error
}

func (l *clientLoad) write(ctx context.Context, id int) {
	for n := 0; ctx.Err() == nil; n++ {
		key := fmt.Sprintf("k%d/%d/%06d", n%10, id, n)
		opctx, done := context.WithTimeout(context.Background(), 5*time.Second)
		_, err := l.kv.Put(opctx, key, []byte(key))
		done()
		l.mu.Lock()
		l.outcomes[key] = err
		l.mu.Unlock()
		if err == nil {
			l.acked.Add(1)
		}
	}
}

// count repeatedly writes a growing number to a key that only this goroutine uses, and reads it back. No read may
// return less than the last acknowledged number.
func (l *clientLoad) count(ctx context.Context, id int) {
	key, acked := fmt.Sprintf("k%d/register", id), 0
	for n := 1; ctx.Err() == nil; n++ {
		opctx, done := context.WithTimeout(context.Background(), 5*time.Second)
		_, err := l.kv.Put(opctx, key, fmt.Append(nil, n))
		if err == nil {
			acked = n
		}
		got, found, err := l.kv.Get(opctx, key)
		done()
		var value int
		if err == nil && found {
			if _, err := fmt.Sscan(string(got.Value), &value); err != nil {
				l.violations <- err
				return
			}
		}
		if err == nil && (value < acked || value > n) {
			l.violations <- fmt.Errorf("%s: read %d, acknowledged was %d, written %d", key, value, acked, n)
			return
		}
	}
}

func (l *clientLoad) waitAcked(c *cluster, n int64) {
	c.t.Helper()
	goal := l.acked.Load() + n
	c.eventually(60*time.Second, func() error {
		if w := l.acked.Load(); w < goal {
			return fmt.Errorf("%d of %d writes", w, goal)
		}
		return nil
	})
}

// verify checks that acknowledged writes exist, that refused writes do not, and that no write was applied twice.
func (l *clientLoad) verify(t *testing.T, ctx context.Context) {
	t.Helper()
	stored := map[string]client.KeyValue{}
	for p, err := range l.kv.Scan(ctx, client.ScanOptions{}) {
		mustDo(t, err)
		stored[p.Key] = p
	}
	var unknown, refusedWrites int
	for key, err := range l.outcomes {
		p, found := stored[key]
		var ambiguous *client.Ambiguous
		switch {
		case err == nil && (!found || string(p.Value) != key):
			t.Errorf("%s was acknowledged, and is %+v", key, p)
		case errors.As(err, &ambiguous):
			unknown++
		case err != nil:
			refusedWrites++
			if found {
				t.Errorf("%s is there, and was refused: %v", key, err)
			}
		}
		if found && p.Version != 1 {
			t.Errorf("%s was written %d times", key, p.Version)
		}
	}
	t.Logf("%d writes acknowledged, %d not known, %d not carried out", l.acked.Load(), unknown, refusedWrites)
	if l.acked.Load() == 0 {
		t.Error("nothing was acknowledged")
	}
}

// Under load, ranges are split, and the node that leads the most ranges is killed twice. No response may be wrong, no
// acknowledged write lost, and no write applied twice. In the end, requests go directly to the leaders again.
func TestGoClientFailover(t *testing.T) {
	c := startCluster(t, 3)
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	c.createWithClient(ctx, "shards", "k2", "k4", "k6", "k8")
	c.busiestLeader()
	cl := c.goClient()
	lctx, stop := context.WithCancel(ctx)
	l := &clientLoad{
		kv:         cl.Keyspace("shards"),
		stop:       stop,
		outcomes:   map[string]error{},
		violations: make(chan error, 10),
	}
	for i := range 4 {
		l.wg.Go(func() { l.write(lctx, i) })
		l.wg.Go(func() { l.count(lctx, 2*i) })
	}
	defer l.wg.Wait()
	defer l.stop()
	other := c.goClient()
	l.waitAcked(c, 200)
	for _, key := range []string{"k1", "k5"} {
		_, _, err := other.SplitRange(ctx, "shards", key)
		mustDo(t, err)
		l.waitAcked(c, 100)
	}
	for range 2 {
		victim := c.busiestLeader()
		victim.kill()
		l.waitAcked(c, 200)
		victim.start()
		c.busiestLeader()
		l.waitAcked(c, 200)
	}
	c.eventually(30*time.Second, func() error { // the client reconnects to a node every two seconds
		before := cl.Stats()
		l.waitAcked(c, 200)
		after := cl.Stats()
		if sent, direct := after.Sent-before.Sent, after.Direct-before.Direct; direct < sent*95/100 {
			return fmt.Errorf("not straight to the leaders again: %d of %d", direct, sent)
		}
		return nil
	})
	l.stop()
	l.wg.Wait()
	select {
	case err := <-l.violations:
		t.Error(err)
	default:
	}
	t.Logf("%+v", cl.Stats())
	l.verify(t, ctx)
}
