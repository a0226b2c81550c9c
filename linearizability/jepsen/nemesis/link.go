package nemesis

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// linkNemeses make links slow, lossy or unstable, or limit their bandwidth.
func linkNemeses() []Nemesis {
	needs := []cluster.Capability{cluster.Namespaces, cluster.Tap}
	row := func(name, about string, choose chooseNodes, draw func(r *base.Rand) cluster.LinkRule) Nemesis {
		return Nemesis{Name: name, Class: flakyLinkClass, About: about, Needs: needs, Begin: shapeLinks(choose, draw)}
	}
	between := func(r *base.Rand, lo, hi int64) int64 { return lo + r.Int63n(hi-lo+1) }
	return []Nemesis{
		row("delay-leader", "the leader's links have a delay of 10 to 500 ms, with as much jitter",
			leader, func(r *base.Rand) cluster.LinkRule {
				d := time.Duration(between(r, 10, 500)) * time.Millisecond
				return cluster.LinkRule{Delay: d / 2, Jitter: d}
			}),
		row("delay-all", "every link has a delay of 10 to 100 ms", everyNode, func(r *base.Rand) cluster.LinkRule {
			return cluster.LinkRule{
				Delay:  time.Duration(between(r, 10, 100)) * time.Millisecond,
				Jitter: 5 * time.Millisecond,
			}
		}),
		row("loss", "the links of a node lose 1 to 30 % of their packets", anyNode,
			func(r *base.Rand) cluster.LinkRule {
				return cluster.LinkRule{Loss: between(r, 1, 30)}
			}),
		row("loss-all", "every link loses 1 to 5 % of its packets", everyNode, func(r *base.Rand) cluster.LinkRule {
			return cluster.LinkRule{Loss: between(r, 1, 5)}
		}),
		row("double", "the links of a node duplicate and reorder packets", anyNode,
			func(r *base.Rand) cluster.LinkRule {
				return cluster.LinkRule{Duplicate: between(r, 1, 30), Jitter: 5 * time.Millisecond}
			}),
		row("narrow", "the leader's links have a bandwidth of 1 Mbit/s", leader, func(*base.Rand) cluster.LinkRule {
			return cluster.LinkRule{BytesPerSecond: 125_000}
		}),
		{
			Name:  "flap",
			Class: flakyLinkClass,
			About: "the links of a node fail and recover every 0.1 to 2 s",
			Needs: []cluster.Capability{cluster.Namespaces},
			Begin: flap,
		},
	}
}

// shapeLinks returns a nemesis that shapes the links between the chosen nodes and all others, in both directions.
func shapeLinks(choose chooseNodes, draw func(*base.Rand) cluster.LinkRule) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		chosen, err := choose(ctx, c, r)
		if err != nil {
			return "", nil, err
		}
		rule := draw(r)
		links := linksBetween(chosen, cluster.NodesExcept(c.Len(), chosen))
		if len(chosen) == c.Len() {
			links = linksBetween(chosen, chosen)
		}
		heal := func(context.Context) (err error) {
			for _, l := range links {
				if l[0] != l[1] {
					err = errors.Join(err, c.Unshape(l[0], l[1]))
				}
			}
			return err
		}
		for _, l := range links {
			if l[0] != l[1] {
				err = errors.Join(err, c.Shape(l[0], l[1], rule))
			}
		}
		return fmt.Sprintf("links of %s: %+v", c.Names(chosen), rule), heal, err
	}
}

// flap repeatedly isolates a node and reconnects it.
func flap(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	chosen, err := anyNode(ctx, c, r)
	if err != nil {
		return "", nil, err
	}
	links := linksBetween(chosen, cluster.NodesExcept(c.Len(), chosen))
	every := time.Duration(100+r.Int63n(1900)) * time.Millisecond
	stop, ended := make(chan struct{}), make(chan error, 1)
	all := func(do func(from, to int) error) (err error) {
		for _, l := range links {
			err = errors.Join(err, do(l[0], l[1]))
		}
		return err
	}
	go func() {
		tick := time.NewTicker(every)
		defer tick.Stop()
		var err error
		for down := true; ; down = !down {
			if down {
				err = errors.Join(err, all(c.Cut))
			} else {
				err = errors.Join(err, all(c.Mend))
			}
			select {
			case <-tick.C:
			case <-stop:
				ended <- errors.Join(err, all(c.Mend))
				return
			}
		}
	}()
	heal := func(context.Context) error {
		close(stop)
		return <-ended
	}
	return fmt.Sprintf("the links of %s fail and recover every %s", c.Names(chosen), every), heal, nil
}
