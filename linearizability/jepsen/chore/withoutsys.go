package chore

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

const (
	// sysOutage is how long surviveWithoutSys keeps sys stopped. It outlasts every cache and lease of a node.
	sysOutage = time.Hour
	// shortSysOutage replaces it on more than three nodes, for which an hour would exceed the CPU time of a seed.
	shortSysOutage = 6 * time.Minute
	// sysOutageProbe is the pause between its requests. It is long enough for ranges to hibernate.
	sysOutageProbe = 3 * time.Minute
)

// surviveWithoutSys leaves sys with one replica, and kills the node of that replica. A named keyspace and all shards
// must continue to serve, through each of the other nodes.
func surviveWithoutSys(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, cluster.OneOf(r, singleKeyspace, shardedKeyspace), func(m *mirror) error {
		const setReplicas = "policy set --keyspace sys replicas=%s"
		err := errors.Join(m.put(ctx), c.RetryCommand(ctx, r, setReplicas, "1"), c.AwaitQuiet(ctx))
		if err != nil {
			return err
		}
		victim, err := c.Leader(ctx, base.KeyspaceSys)
		if err != nil {
			return err
		}
		err = c.Kill(victim)
		cluster.Sleep(ctx, c.ScaleTimeout(cluster.LastingFault))
		end := time.Now().Add(sysOutage)
		if c.Len() > cluster.Zones {
			end = time.Now().Add(shortSysOutage)
		}
		for err == nil && time.Now().Before(end) {
			err = m.useWithoutSys(ctx)
			cluster.Sleep(ctx, sysOutageProbe)
		}
		if err = errors.Join(err, c.Restart(ctx, victim)); err != nil {
			return err
		}
		return errors.Join(c.RetryCommand(ctx, r, setReplicas, "default"), c.AwaitHealth(ctx), m.verify(ctx))
	})
}

// useWithoutSys writes through a new client of each running node, and then to each shard.
func (m *mirror) useWithoutSys(ctx context.Context) error {
	c := m.cluster
	ctx, cancel := c.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	for _, n := range c.Nodes {
		if !n.Running() {
			continue
		}
		client, err := newEtcdClient(cluster.WithGateway(ctx, n), c, m.kv.Name(), clientv3.Config{})
		if err != nil {
			return err
		}
		key, version := drawKey(m.rand), keyVersion{value: c.NewName("v")}
		changes := map[string]keyVersion{key: version}
		err = m.write(ctx, "put without sys through "+n.Name, changes, func() (int64, error) {
			return 0, cluster.OnlyError(client.Put(ctx, key, version.value))
		})
		if err := errors.Join(err, client.Close()); err != nil {
			return err
		}
	}
	if c.Group == nil {
		return nil
	}
	for _, id := range c.Group.Shards {
		if err := c.Group.Probe(ctx, id); err != nil {
			return fmt.Errorf("shard %d does not serve without sys: %w", id, err)
		}
	}
	return nil
}
