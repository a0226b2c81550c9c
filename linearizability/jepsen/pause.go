package jepsen

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
)

// pauseNemeses pause processes. Their connections stay open, and their timers are late afterwards.
func pauseNemeses() []Nemesis {
	return []Nemesis{
		{Name: "pause-one", Class: "F03", About: "pauses a node", Begin: hold(one)},
		{
			Name:  "pause-leader",
			Class: "F03",
			About: "pauses the clients' leader during an election",
			Begin: hold(leader),
		},
		{Name: "pause-majority", Class: "F03", About: "pauses a majority of the nodes", Begin: hold(majority)},
		{Name: "pause-all", Class: "F03", About: "pauses all nodes", Begin: hold(everyNode)},
	}
}

func hold(choose chooseNodes) func(context.Context, *Cluster, *base.Rand) (string, func(context.Context) error, error) {
	return applyTo("paused", choose, (*Cluster).Pause, func(_ context.Context, c *Cluster, i int) error {
		return c.Resume(i)
	})
}
