//go:build servers

package etcd_test

import (
	"context"
	"fmt"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/internal/rig"
)

func TestOracleWithMoreDataThanStoreHolds(t *testing.T) {
	const storeMiB = 64
	t.Parallel()
	c := newCluster(t)
	c.unstarted = append(c.unstarted, c.Add())
	for _, m := range c.Machines {
		m.Mount("cairn", storeMiB)
		c.startAgent(c.add())
	}
	c.AwaitOutput("policy set balance=off replace_after=3s")
	c.AwaitNodes()
	c.AwaitOutput("shard-group create kv --shards 1 --replication self-electing --wait")
	put := func(m *rig.Machine, key, value string) error {
		return c.etcd(endpointOf(m), func(ctx context.Context, etcd *clientv3.Client) error {
			_, err := etcd.Put(ctx, key, value)
			return err
		})
	}
	first := 0
	for i := range storeMiB {
		c.Await("a large value", func() error {
			err := put(c.Machines[first%len(c.Machines)], fmt.Sprint("large", i), strings.Repeat("x", 1<<20))
			if err != nil {
				first++ // the machine may be the spare one
			}
			return err
		})
	}
	c.AwaitSize(storeMiB << 20)
	c.ConsultOracle(rig.Markers{
		Write: func(m *rig.Machine, marker string) error { return put(m, marker, "") },
		Has: func(m *rig.Machine, marker string) (found bool) {
			err := c.etcd(endpointOf(m), func(ctx context.Context, etcd *clientv3.Client) error {
				resp, err := etcd.Get(ctx, marker, clientv3.WithSerializable())
				found = err == nil && resp.Count == 1
				return err
			})
			return err == nil && found
		},
	}, syscall.SIGKILL)
}
