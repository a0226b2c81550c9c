package nemesis

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// membershipNemeses stop, replace, add and remove nodes. "The leader" is that of the default keyspace.
func membershipNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:  "stop-one",
			Class: membershipClass,
			About: "stops a node gracefully, and restarts it",
			Begin: stop(anyNode),
		},
		{
			Name:  "stop-leader",
			Class: membershipClass,
			About: "stops the leader gracefully, and restarts it",
			Begin: stop(leader),
		},
		{
			Name:  "stop-all",
			Class: membershipClass,
			About: "stops all nodes gracefully, one after the other, and restarts them",
			Begin: stop(everyNode),
		},
		{
			Name:  "replace-one",
			Class: membershipClass,
			About: "deletes a node's store; a new node joins in its place",
			Needs: []cluster.Capability{cluster.EqualCopies},
			Begin: replace(anyNode),
		},
		{
			Name:  "replace-leader",
			Class: membershipClass,
			About: "deletes the store of the leader; a new node joins in its place",
			Needs: []cluster.Capability{cluster.EqualCopies},
			Begin: replace(leader),
		},
		{
			Name:  "join-one",
			Class: membershipClass,
			About: "adds a node, and decommissions it afterwards",
			Begin: withoutClientErrors("join-one", joinOne),
		},
		{
			Name:  "decommission-one",
			Class: membershipClass,
			About: "decommissions a node; a new one takes its place",
			Begin: withoutClientErrors("decommission-one", decommission("decommission-one", anyNode)),
		},
		{
			Name:  "decommission-leader",
			Class: membershipClass,
			About: "decommissions the leader; a new node takes its place",
			Begin: withoutClientErrors("decommission-leader", decommission("decommission-leader", leader)),
		},
		{
			Name:  "recommission",
			Class: membershipClass,
			About: "starts to decommission a node, and cancels that halfway",
			Begin: withoutClientErrors("recommission", recommission),
		},
		{
			Name:  "drain-one",
			Class: membershipClass,
			About: "drains, stops, restarts and uncordons a node",
			Begin: withoutClientErrors("drain-one", drainOne),
		},
		{
			Name:  "rolling",
			Class: membershipClass,
			About: "drains and restarts every node, one after the other",
			Begin: withoutClientErrors("rolling", rollingRestart),
		},
		{
			Name:  "fail-one",
			Class: membershipClass,
			About: "kills a node until it is marked as failed and replaced, then restarts it",
			Begin: failOne,
		},
		{
			Name:  "lose-zone",
			Class: membershipClass,
			About: "kills all nodes of one of three zones: service must continue",
			Begin: loseZone,
		},
		{
			Name:  "two-of-three",
			Class: membershipClass,
			About: "kills two of the three nodes that hold the default keyspace",
			Begin: kill(twoOfThree),
		},
	}
}

func stop(choose chooseNodes) BeginFunc {
	return applyTo("stopped", choose, (*cluster.Cluster).Stop,
		func(ctx context.Context, c *cluster.Cluster, i int) error {
			return c.Restart(ctx, i)
		})
}

// replace returns a nemesis that deletes the stores of nodes. To avoid a loss of data, it does nothing unless all
// ranges are fully replicated. That is the case after every recovery, but not always while another nemesis is active.
func replace(choose chooseNodes) BeginFunc {
	admit := func(ctx context.Context, c *cluster.Cluster, i int) error { return c.StartAsNewNode(ctx, c.Nodes[i]) }
	lose := applyTo("deleted the stores of", choose, (*cluster.Cluster).DestroyStore, admit)
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		soon, cancel := c.WithTimeout(ctx, cluster.StatusTimeout)
		defer cancel()
		if err := c.WaitReplicated(soon); err != nil {
			return "skipped: some ranges may lack replicas", nil, nil
		}
		return lose(ctx, c, r)
	}
}
