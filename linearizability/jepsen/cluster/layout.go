package cluster

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// Layout gives the machines of a virtual cluster other zones and volumes than the default, for package oracle. A
// cluster with a layout starts without its group: see OpenGroup.
type Layout struct {
	Machines           []Machine `json:"machines"` // by node index; further ones are ignored
	Shards             int       `json:"shards"`
	ShardBytes         int       `json:"shard_bytes,omitempty"`
	ReplaceAfterMillis int64     `json:"replace_after_ms"`
}

// Machine describes the machine of a node.
type Machine struct {
	Zone     string `json:"zone"`     // the true one
	Locality string `json:"locality"` // what the node declares, which may be nothing
	// StoreBytes and DataBytes, if not 0, put Cairn's store and the database on separate volumes of these sizes.
	StoreBytes int `json:"store_bytes,omitempty"`
	DataBytes  int `json:"data_bytes,omitempty"`
}

// IsSet reports whether the cluster has a layout.
func (l Layout) IsSet() bool { return len(l.Machines) > 0 }

// ReplaceAfter returns the policy replace_after.
func (l Layout) ReplaceAfter() time.Duration {
	return time.Duration(l.ReplaceAfterMillis) * time.Millisecond
}

// locality returns the locality that the node with an index declares.
func (c *Cluster) locality(i int) string {
	if c.Config.Layout.IsSet() && i < c.Config.Nodes {
		return c.Config.Layout.Machines[i].Locality
	}
	return "zone=" + c.Zone(i)
}

// mountVolumes creates the volumes of the layout.
func (c *Cluster) mountVolumes() {
	for i, n := range c.Nodes {
		m := c.Config.Layout.Machines[i]
		if m.StoreBytes > 0 {
			c.Config.World.Mount(n.Store, m.StoreBytes)
		}
		if m.DataBytes > 0 {
			n.DataVolume = c.Config.World.Mount(n.DatabaseDir(), m.DataBytes)
		}
	}
}

// OpenGroup sets Cluster.Group, after a command has created the group of a cluster with a layout.
func (c *Cluster) OpenGroup(ctx context.Context) error {
	g := &ShardGroup{Dialer: c.Dialer, Shards: shardIDs(shard.ID(c.Config.Layout.Shards))}
	return c.openGroup(ctx, g, func() (err error) {
		g.ID, err = c.findGroup(ctx, GroupName)
		return err
	})
}

// ReadCopy reads from the database of one node, whether or not its copy leads. It does not ask Cairn.
func (c *Cluster) ReadCopy(ctx context.Context, n *Node, id shard.ID, read *kvpb.Txn) (_ *kvpb.Result, err error) {
	n.mu.Lock()
	if n.databaseConn == nil {
		n.databaseConn, err = grpc.NewClient("passthrough:///"+n.Endpoint,
			grpc.WithTransportCredentials(Dialer{}.transport()), grpc.WithNoProxy())
	}
	conn := n.databaseConn
	n.mu.Unlock()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", n.Name, err)
	}
	resp, err := kvpb.NewShardKVClient(conn).Do(ctx, &kvpb.DoRequest{Shard: uint32(id), Txn: read, Stale: true})
	if err == nil && resp.Result == nil {
		err = errors.New("the database has no copy")
	}
	return resp.GetResult(), err
}
