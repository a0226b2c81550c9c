package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/cairndb/cairn/api/clusterpb"
)

// `default` becomes a sharded keyspace while a client uses it. etcd's recipes then work on 50 ranges that split and
// merge.
func TestConvertedKeyspace(t *testing.T) {
	c := startCluster(t, 3)
	cl, ctx := c.client(), keyspaceCtx(t, "default")
	convert(t, ctx, c, cl)

	var at []string
	for _, prefix := range []string{"mutex", "try", "election", "stm", "bank"} {
		for i := 1; i <= 7; i++ { // the keys of locks continue with a lease ID, so split by its first digit
			at = append(at, fmt.Sprintf("recipes/%s/%d", prefix, i))
		}
	}
	for i := range 14 {
		at = append(at, fmt.Sprintf("recipes/mirror/%03d", 3*i))
	}
	admin := clusterpb.NewClusterClient(cl.ActiveConnection())
	for _, key := range at {
		_, err := admin.SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: "default", Key: []byte(key)})
		mustDo(t, err)
	}
	stop := reshape(t.Context(), admin, at)
	runRecipes(t, c)
	transfers(t, keyspaceCtx(t, "default"), c)
	if merges := stop(); merges == 0 {
		t.Error("no range was merged meanwhile")
	}
	c.awaitRanges(time.Minute, "default", 0)
	file := filepath.Join(t.TempDir(), "snapshot")
	if out := c.cairn("snapshot", "save", file); !regexp.MustCompile(`default +sharded`).MatchString(out) {
		t.Errorf("snapshot save: got %s, want a sharded default", out)
	}
}

// convert starts to convert `default`, reverts the conversion, and then completes it. A lease and a watch must survive
// all steps.
func convert(t *testing.T, ctx context.Context, c *cluster, cl *clientv3.Client) {
	lease, err := cl.Grant(ctx, 600)
	mustDo(t, err)
	var revisions []int64
	step := func() int64 { // returns the difference between the revisions of two consecutive puts
		for _, key := range []string{"converted/a", "converted/z"} {
			resp, err := cl.Put(ctx, key, "", clientv3.WithLease(lease.ID))
			mustDo(t, err)
			revisions = append(revisions, resp.Header.Revision)
		}
		return revisions[len(revisions)-1] - revisions[len(revisions)-2]
	}
	step()
	events := cl.Watch(ctx, "converted/", clientv3.WithPrefix(), clientv3.WithRev(revisions[0]))
	c.wantError("have gaps", "keyspace", "convert", "default", "--sharded")
	c.wantError("has not started", "keyspace", "convert", "default", "--finish", "--yes")
	for _, s := range []struct{ flag, kind string }{
		{"--sharded", "converting"},
		{"--single", "single"},
		{"--sharded", "converting"},
		{"--finish", "sharded"},
	} {
		c.wantError("single range", "range", "split", "--keyspace", "default", "--key", "m")
		c.cairn("keyspace", "convert", "default", s.flag, "--yes")
		if out, gap := c.cairn("keyspace", "ls"), step(); !regexp.MustCompile(`default +`+s.kind).MatchString(out) ||
			(gap == 1) != (s.kind == "single") {
			t.Errorf("after %s: got a gap of %d, and %s", s.flag, gap, out)
		}
	}
	c.wantError("cannot be reverted", "keyspace", "convert", "default", "--single")
	c.splitAt("default", "converted/m")
	step()
	revoked, err := cl.Revoke(ctx, lease.ID)
	mustDo(t, err)
	var got []int64
	for len(got) < len(revisions)+2 {
		resp, ok := <-events
		if !ok || resp.Err() != nil {
			t.Fatalf("the watch ended after the revisions %d: %v", got, resp.Err())
		}
		for _, ev := range resp.Events {
			got = append(got, ev.Kv.ModRevision)
		}
	}
	// Both keys are deleted at one revision. The lease's record is deleted afterward, so the header may be later.
	lastPut, deletion := revisions[len(revisions)-1], got[len(revisions)]
	if deletion <= lastPut || deletion > revoked.Header.Revision {
		t.Fatalf("got the deletion at revision %d, want it above %d and at most %d",
			deletion, lastPut, revoked.Header.Revision)
	}
	if want := append(revisions, deletion, deletion); !slices.Equal(got, want) {
		t.Fatalf("got events at the revisions %d, want %d", got, want)
	}
}

// reshape merges ranges and splits them again until stop is called. stop returns the number of merges.
func reshape(ctx context.Context, admin clusterpb.ClusterClient, at []string) (stop func() int) {
	done, merges := make(chan struct{}), 0
	var wg sync.WaitGroup
	wg.Go(func() {
		tick := time.NewTicker(50 * time.Millisecond)
		defer tick.Stop()
		for {
			// Errors are expected, because a node is killed meanwhile.
			i := rand.IntN(len(at) - 1)
			merge := &clusterpb.MergeRangeRequest{Keyspace: "default", Key: []byte(at[i])}
			if _, err := admin.MergeRange(ctx, merge); err == nil {
				merges++
			}
			_, _ = admin.SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: "default", Key: []byte(at[i+1])})
			select {
			case <-tick.C:
			case <-done:
				return
			case <-ctx.Done():
				return
			}
		}
	})
	return func() int {
		close(done)
		wg.Wait()
		return merges
	}
}

// transfers moves money between accounts in several ranges with software transactional memory. The total stays 0.
func transfers(t *testing.T, ctx context.Context, c *cluster) {
	const accounts = 8
	add := func(s concurrency.STM, account, amount int) {
		key := fmt.Sprint("recipes/bank/", account)
		n, _ := strconv.Atoi(s.Get(key)) // 0 if it is missing
		s.Put(key, strconv.Itoa(n+amount))
	}
	var wg sync.WaitGroup
	for _, level := range []concurrency.Isolation{
		concurrency.SerializableSnapshot, concurrency.Serializable, concurrency.RepeatableReads,
	} {
		cl := c.client()
		wg.Go(func() {
			for done := 0; done < 20; {
				pair := rand.Perm(accounts)
				_, err := concurrency.NewSTM(cl, func(s concurrency.STM) error {
					add(s, pair[0], -7)
					add(s, pair[1], 7)
					return nil
				}, concurrency.WithIsolation(level), concurrency.WithAbortContext(ctx))
				if err == nil {
					done++
				} else {
					t.Logf("a transfer at level %d: %v", level, err)
					if ctx.Err() != nil {
						// On a busy machine, an outcome may be unknown.
						t.Errorf("level %d: only %d transfers", level, done)
						return
					}
				}
			}
		})
	}
	wg.Wait()
	resp, err := c.client().Get(ctx, "recipes/bank/", clientv3.WithPrefix())
	mustDo(t, err)
	total := 0
	for _, kv := range resp.Kvs {
		n, _ := strconv.Atoi(string(kv.Value))
		total += n
	}
	if total != 0 || len(resp.Kvs) < 2 {
		t.Errorf("got a total of %d in %v, want 0", total, resp.Kvs)
	}
}
