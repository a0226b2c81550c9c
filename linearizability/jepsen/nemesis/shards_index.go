package nemesis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/shard"
)

// indexOutage is how long loseIndex keeps the range index unavailable. It exceeds every timeout with which a node waits
// for Cairn's own ranges.
const indexOutage = time.Minute

// loseIndex kills a majority of the nodes that hold the index range. Shards that keep a majority must fail over, and
// then accept every write. Halfway through the outage, loseIndex kills and restarts one more node. With seven nodes or
// more, some shard has to fail over from that node too.
func loseIndex(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	st, err := c.Status(ctx, 0 /* node */)
	if err != nil {
		return "", nil, err
	}
	holders := func(d *metapb.RangeDescriptor) []int {
		return slices.DeleteFunc(cluster.DrawNodes(c, r, c.Len()), func(i int) bool {
			return !cluster.HasReplicaAt(st.Nodes, d, c.Nodes[i].ClientAddr)
		})
	}
	index := holders(cluster.DescriptorsOf(st, base.KeyspaceMeta)[0])
	spared := holders(c.Group.Descriptor(st, 0)) // these nodes are sorted last, so that they survive if possible
	slices.SortStableFunc(index, func(a, b int) int { return slices.Index(spared, a) - slices.Index(spared, b) })
	lost := index[:len(index)/2+1]
	withMajority := func() (ids []shard.ID) {
		for _, id := range c.Group.Shards {
			d := c.Group.Descriptor(st, id)
			running := slices.DeleteFunc(holders(d), func(i int) bool { return !c.Nodes[i].Running() })
			if 2*len(running) > len(d.Replicas) {
				ids = append(ids, id)
			}
		}
		return ids
	}
	heal := func(ctx context.Context) (err error) {
		for i := range c.Nodes {
			err = errors.Join(err, c.Restart(ctx, i))
		}
		return err
	}
	for _, i := range lost {
		err = errors.Join(err, c.Kill(i))
	}
	serving := withMajority()
	if err == nil && len(serving) == 0 {
		err = &cluster.Refusal{Why: "no shard has a majority without the nodes of the index: use five nodes or more"}
	}
	if whyRefused, err := c.RecordOutcome("lose-index", err); err != nil || whyRefused != "" {
		return whyRefused, heal, err
	}
	checkServing(ctx, c, "killed the index", serving)
	extra := spared[len(spared)-1]
	for _, i := range spared {
		if c.Nodes[i].Endpoint == c.Group.Route(0).Leader.Endpoint && c.Nodes[i].Running() {
			extra = i
		}
	}
	name := c.Nodes[extra].Name
	err = c.Kill(extra)
	fewer := withMajority()
	checkFailover(ctx, c, "killed "+name+" without the index", fewer)
	err = errors.Join(err, c.Restart(ctx, extra))
	checkServing(ctx, c, "restarted "+name+" without the index", serving)
	return fmt.Sprintf("killed %s: checked %d shards, and %d while %s was down too",
		c.Names(lost), len(serving), len(fewer), name), heal, err
}

// checkServing records a violation unless the shards serve soon, and then accept every write for half of indexOutage.
func checkServing(ctx context.Context, c *cluster.Cluster, after string, ids []shard.ID) {
	checkFailover(ctx, c, after, ids)
	for i, start := 0, time.Now(); time.Since(start) < indexOutage/2 && cluster.Sleep(ctx, probePause(c)); i++ {
		if err := c.Group.Probe(ctx, ids[i%len(ids)]); err != nil {
			c.RecordViolation("shards outlive the index", "%s; %s later a write failed: %v",
				after, time.Since(start).Round(time.Second), err)
			return
		}
	}
}
