//go:build servers

package etcd_test

import (
	"context"
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/shard"
)

// The leader's agent polls etcd four times a second. If those polls counted, the numbers would never be exact.
func TestTrafficCountsOnlyClients(t *testing.T) {
	t.Parallel()
	h := newHarness(t)
	s := h.bootstrap(1)[0]
	read := func() (traffic *shard.Traffic) {
		h.Await("the traffic", func() error {
			vitals, err := s.Vitals(h.ctx)
			traffic = vitals.Traffic
			return unless(err == nil && traffic != nil, "there is none")
		})
		return traffic
	}
	// Each round ends with an error, so a reading with that error includes the whole round.
	round := func(before *shard.Traffic) (after *shard.Traffic) {
		for i := range 20 {
			h.Must(h.etcd(s.Endpoint, func(ctx context.Context, c *clientv3.Client) error {
				_, err := c.Get(ctx, fmt.Sprint(i))
				return err
			}))
		}
		err := h.etcd(s.Endpoint, func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Put(ctx, "key", "", clientv3.WithLease(404))
			return err
		})
		h.Must(unless(err != nil, "a put with an unknown lease has succeeded"))
		h.Await("the failed request", func() error {
			after = read()
			return unless(after.Errors > before.Errors, "it was not counted")
		})
		return after
	}
	before := round(read())
	after := round(before)
	if after.Requests-before.Requests != 21 || after.Errors-before.Errors != 1 || after.Micros <= before.Micros {
		t.Errorf("got %+v and then %+v, want 21 more requests that took some time, and one more error", before, after)
	}
}
