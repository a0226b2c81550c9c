package nemesis

import (
	"context"
	"errors"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// killNemeses kill processes with SIGKILL. The heal restarts them on their stores.
func killNemeses() []Nemesis {
	return []Nemesis{
		{Name: "kill-one", Class: killClass, About: "kills a node, and restarts it on its store", Begin: kill(anyNode)},
		{Name: "kill-leader", Class: killClass, About: "kills the leader of the default keyspace", Begin: kill(leader)},
		{Name: "kill-minority", Class: killClass, About: "kills a minority of the nodes", Begin: kill(minority)},
		{Name: "kill-all", Class: killClass, About: "kills all nodes at once", Begin: kill(everyNode)},
	}
}

// chooseNodes returns the indexes of the nodes that a nemesis affects.
type chooseNodes func(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error)

func anyNode(_ context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	return cluster.DrawNodes(c, r, 1), nil
}

// leader chooses the node that leads the range of the default keyspace. If another fault has left that range without a
// leader, it chooses any node. With a database, it chooses the node that leads the most shards.
func leader(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	if c.Group != nil {
		return []int{c.LeaderOfMostShards(cluster.DrawNodes(c, r, c.Len()))}, nil
	}
	ask, cancel := c.WithTimeout(ctx, cluster.StatusTimeout)
	defer cancel()
	i, err := c.Leader(ask, base.KeyspaceDefault)
	if err != nil {
		return anyNode(ctx, c, r)
	}
	return []int{i}, nil
}

func minority(_ context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	return cluster.DrawNodes(c, r, (c.Len()-1)/2), nil
}

func majority(_ context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	return cluster.DrawNodes(c, r, c.Len()/2+1), nil
}

func everyNode(_ context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	return cluster.DrawNodes(c, r, c.Len()), nil
}

func kill(choose chooseNodes) BeginFunc {
	return applyTo("killed", choose, (*cluster.Cluster).Kill,
		func(ctx context.Context, c *cluster.Cluster, i int) error {
			return c.Restart(ctx, i)
		})
}

// applyTo returns a nemesis that calls do for each chosen node. The heal calls undo for each of these nodes, even if do
// has failed. The fault is described by verb and the names of the nodes, as in "killed node1".
func applyTo(
	verb string, choose chooseNodes, do func(*cluster.Cluster, int) error,
	undo func(context.Context, *cluster.Cluster, int) error,
) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		chosen, err := choose(ctx, c, r)
		if err != nil {
			return "", nil, err
		}
		heal := func(ctx context.Context) (err error) {
			for _, i := range chosen {
				err = errors.Join(err, undo(ctx, c, i))
			}
			return err
		}
		for _, i := range chosen {
			err = errors.Join(err, do(c, i))
		}
		return verb + " " + c.Names(chosen), heal, err
	}
}
