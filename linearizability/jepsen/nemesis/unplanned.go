package nemesis

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// This file contains the nemeses for unplanned losses: of a node, of a zone, and of a majority of a range's replicas.

// failOne kills a node, and waits until the cluster has marked it as failed and replaced its replicas. The heal
// restarts the node, which must rejoin before it serves.
func failOne(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	i := cluster.DrawNodes(c, r, 1)[0]
	n := c.Nodes[i]
	rec, err := c.NodeRecord(ctx, n)
	if err != nil {
		return "", nil, err
	}
	if err := c.Kill(i); err != nil {
		return "", nil, err
	}
	heal := func(ctx context.Context) error {
		if err := c.Restart(ctx, i); err != nil {
			return err
		}
		_, err := c.WaitForRecord(ctx, n, "active again", func(r *metapb.NodeRecord) bool {
			return cluster.IsActive(r) && r.NodeId == rec.NodeId && r.Incarnation > rec.Incarnation
		})
		return err
	}
	wait, cancel := c.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	_, err = c.WaitForRecord(wait, n, "failed", func(r *metapb.NodeRecord) bool {
		return r.State == metapb.NodeState_NODE_STATE_FAILED && r.Epoch > rec.Epoch
	})
	if err == nil {
		err = c.WaitVacated(wait, rec.NodeId)
	}
	if err != nil && !c.IsOnlyNemesis() {
		return fmt.Sprintf("killed %s; other nemeses prevented its replacement: %v", n.Name, err), heal, nil
	}
	whyRefused, err := c.RecordOutcome("fail-one", err)
	return "killed " + n.Name + " until it was replaced" + whyRefused, heal, err
}

// failoverTimeout limits the outage for clients when a zone or a shard's leader is lost. Support from the lost nodes
// must expire before an election.
const failoverTimeout = 15 * time.Second

// loseZone picks a zone, waits until every range has a majority outside of it, and kills all nodes of the zone. It
// prefers the zone with the leader of the application client's range. Service must return within failoverTimeout.
func loseZone(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	app, err := newAppClient(ctx, c)
	if err != nil {
		return "", nil, err
	}
	z := c.Zone(int(r.Int63n(cluster.Zones)))
	if i, err := c.Leader(ctx, base.KeyspaceID(c.AppKeyspace.Load())); err == nil {
		z = c.Zone(i)
	}
	lost := c.NodesIn(z)
	wait, cancel := c.WithTimeout(ctx, cluster.OperationTimeout)
	err = waitMajorityOutside(wait, c, lost)
	cancel()
	if whyRefused, err := c.RecordOutcome("lose-zone", err); err != nil || whyRefused != "" {
		app.end()
		return whyRefused, nil, err
	}
	heal := func(ctx context.Context) (err error) {
		app.end()
		for _, i := range lost {
			if e := c.Restart(ctx, i); err == nil {
				err = e
			}
		}
		return err
	}
	for _, i := range lost {
		if err := c.Kill(i); err != nil {
			return "", heal, err
		}
	}
	killed := time.Now()
	soon, cancel := c.WithTimeout(ctx, failoverTimeout)
	defer cancel()
	if err := app.waitForAll(soon, killed); err != nil && c.IsOnlyNemesis() {
		c.RecordViolation("service survives the loss of a zone", "no recovery within %s of the loss of zone %s: %v: %v",
			failoverTimeout, z, err, app.errors)
	}
	c.Logger.Info("service recovered from the loss of a zone",
		"zone", z, "recovery", time.Since(killed).Round(time.Millisecond))
	return fmt.Sprintf("killed zone %s: %s", z, c.Names(lost)), heal, nil
}

// waitMajorityOutside waits until each range has a majority of its voters outside of the given nodes.
func waitMajorityOutside(ctx context.Context, c *cluster.Cluster, nodes []int) error {
	for {
		all, err := c.NodeRecords(ctx)
		if err != nil {
			return err
		}
		var ids []uint64
		for _, m := range all {
			for _, i := range nodes {
				if m.Record.Address == c.Nodes[i].ClientAddr && !cluster.HasLeftForGood(m.Record) {
					ids = append(ids, m.Record.NodeId)
				}
			}
		}
		ranges, err := c.WaitIndexComplete(ctx)
		if err != nil {
			return err
		}
		var crowded []uint64
		for _, r := range ranges {
			replicas := r.Descriptor_.GetReplicas()
			onNodes := 0
			for _, x := range replicas {
				if slices.Contains(ids, x.NodeId) {
					onNodes++
				}
			}
			if 2*onNodes >= len(replicas) {
				crowded = append(crowded, r.Descriptor_.GetRangeId())
			}
		}
		if len(crowded) == 0 {
			return nil
		}
		if !cluster.Sleep(ctx, cluster.PollInterval) {
			return fmt.Errorf("ranges %v have half of their voters or more on %s: %w",
				crowded, c.Names(nodes), ctx.Err())
		}
	}
}

// twoOfThree chooses two nodes with a replica of the default keyspace, or any two nodes if the replicas are unknown.
func twoOfThree(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	ask, cancel := c.WithTimeout(ctx, cluster.StatusTimeout)
	defer cancel()
	order := cluster.DrawNodes(c, r, c.Len())
	st, err := c.Status(ask, order[0])
	if err != nil {
		return order[:2], nil // another nemesis may be active
	}
	var holders []int
	for _, i := range order {
		for _, e := range st.Ranges {
			if base.KeyspaceID(e.Descriptor_.GetKeyspaceId()) == base.KeyspaceDefault &&
				cluster.HasReplicaAt(st.Nodes, e.Descriptor_, c.Nodes[i].ClientAddr) {
				holders = append(holders, i)
			}
		}
	}
	if len(holders) < 2 {
		return order[:2], nil
	}
	return holders[:2], nil
}
