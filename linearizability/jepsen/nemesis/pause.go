package nemesis

import (
	"context"

	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// pauseNemeses pause processes. Their connections stay open, and their timers are late afterwards.
func pauseNemeses() []Nemesis {
	return []Nemesis{
		{Name: "pause-one", Class: pauseClass, About: "pauses a node", Begin: pauseNodes(anyNode)},
		{
			Name:  "pause-leader",
			Class: pauseClass,
			About: "pauses the leader of the default keyspace",
			Begin: pauseNodes(leader),
		},
		{
			Name:  "pause-majority",
			Class: pauseClass,
			About: "pauses a majority of the nodes",
			Begin: pauseNodes(majority),
		},
		{Name: "pause-all", Class: pauseClass, About: "pauses all nodes", Begin: pauseNodes(everyNode)},
	}
}

func pauseNodes(choose chooseNodes) BeginFunc {
	return applyTo("paused", choose, (*cluster.Cluster).Pause,
		func(_ context.Context, c *cluster.Cluster, i int) error {
			return c.Resume(i)
		})
}
