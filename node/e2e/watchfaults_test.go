package e2e

import (
	"context"
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// sequenceWatch checks that a watch returns puts of the values 0, 1, 2, …, each once and in order.
type sequenceWatch struct {
	*clientWatch
	next int
}

func (f *sequenceWatch) upTo(n int) {
	f.t.Helper()
	for f.next < n {
		r := f.clientWatch.next()
		if err := r.Err(); err != nil {
			f.t.Fatal(err)
		}
		for _, e := range r.Events {
			if want := fmt.Sprint(f.next); string(e.Kv.Value) != want {
				f.t.Fatalf("got %s=%s, want %s", e.Kv.Key, e.Kv.Value, want)
			}
			f.next++
		}
	}
}

// A watch returns each event once and in order, across splits, merges and a restart of the leader.
func TestWatchFaults(t *testing.T) {
	c := startCluster(t, 3)
	c.createSharded("shards")
	for _, keyspace := range []string{"default", "shards"} {
		t.Run(keyspace, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 100*time.Second)
			defer cancel()
			if keyspace != "default" {
				ctx = withKeyspace(ctx, keyspace)
			}
			cl := c.client()
			f := &sequenceWatch{
				clientWatch: &clientWatch{t, cl.Watch(ctx, "f/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())},
			}
			f.created()
			n := 0
			put := func(many int) {
				t.Helper()
				for range many {
					// A failed put may have taken effect, so each value has a separate key, which is written only if it
					// is absent.
					eventually(t, 20*time.Second, func() error {
						key := fmt.Sprintf("f/%d/%06d", n%10, n)
						_, err := cl.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(key), "=", 0)).
							Then(clientv3.OpPut(key, fmt.Sprint(n))).Commit()
						return err
					})
					n++
				}
				f.upTo(n)
			}
			put(50)
			if keyspace != "default" {
				c.splitAt(keyspace, "f/3")
				put(50)
				c.splitAt(keyspace, "f/7")
				put(50)
			}
			p := c.leader()
			p.kill()
			put(50)
			p.start()
			put(50)
			if keyspace != "default" {
				for range 2 {
					c.eventually(30*time.Second, func() error {
						_, err := c.rangeCommand("range", "merge", "--keyspace", keyspace, "--key", "f/0")
						return err
					})
					put(50)
				}
			}
			// A new watch from revision 1 returns the same events.
			again := &sequenceWatch{
				clientWatch: &clientWatch{t, cl.Watch(ctx, "f/", clientv3.WithPrefix(), clientv3.WithRev(1))},
			}
			again.upTo(n)
		})
	}
}
