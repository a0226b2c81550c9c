package nemesis

import (
	"context"
	"errors"
	"fmt"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// partitionNemeses cut links. A cut drops packets silently, so neither end gets an error.
func partitionNemeses() []Nemesis {
	row := func(name, class, about string, begin BeginFunc) Nemesis {
		return Nemesis{
			Name:  name,
			Class: class,
			About: about,
			Needs: []cluster.Capability{cluster.Namespaces},
			Begin: begin,
		}
	}
	return []Nemesis{
		row("isolate-one", partitionClass, "cuts one node off from all other nodes", cut(isolated(anyNode))),
		row("isolate-leader", partitionClass,
			"cuts the leader of the default keyspace off from all other nodes, but not from clients",
			cut(isolated(leader))),
		row("halves", partitionClass, "splits the nodes into a majority and a minority", cut(halves)),
		row("majorities-ring", partitionClass, "lets each node reach a different majority", cut(ring)),
		row("bridge", partitionClass, "splits the nodes into two halves that only one node connects", cut(bridge)),
		row("one-pair", cutPairClass, "cuts the link between two nodes", cut(pairOnly)),
		row("deaf-leader", oneWayClass, "the leader receives nothing from other nodes, but can send",
			cut(oneWay(leader, inbound))),
		row("mute-leader", oneWayClass, "the leader's messages to other nodes are lost, but it receives theirs",
			cut(oneWay(leader, outbound))),
		row("deaf-one", oneWayClass, "one node receives nothing from other nodes, but can send",
			cut(oneWay(anyNode, inbound))),
		row("mute-one", oneWayClass, "one node's messages to other nodes are lost, but it receives theirs",
			cut(oneWay(anyNode, outbound))),
		row("one-way-pair", oneWayClass, "cuts one direction of the link between two nodes", cut(oneWayPair)),
		row("half-open", oneWayClass,
			"restarts a node while its links are cut: the others keep connections to a dead process", halfOpen),
		row("clients-off", oneWayClass, "cuts clients off from one node, which other nodes still reach",
			cut(clientsOff)),
		row("clients-unanswered", oneWayClass, "one node receives requests, but its responses to clients are lost",
			cut(clientsUnanswered)),
	}
}

// edges are directed links, as pairs of from and to.
type edges [][2]int

// drawPartition draws the links to cut, and returns them with a description.
type drawPartition func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error)

// cut returns a nemesis that cuts the drawn links until the heal.
func cut(draw drawPartition) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		lost, what, err := draw(ctx, c, r)
		if err != nil {
			return "", nil, err
		}
		return what, func(context.Context) error { return lost.each(c.Mend) }, lost.each(c.Cut)
	}
}

// each calls do for every link, and returns all errors.
func (e edges) each(do func(from, to int) error) (err error) {
	for _, link := range e {
		err = errors.Join(err, do(link[0], link[1]))
	}
	return err
}

// linksBetween returns both directions of the links between two groups of nodes.
func linksBetween(some, others []int) (out edges) {
	for _, a := range some {
		for _, b := range others {
			out = append(out, [2]int{a, b}, [2]int{b, a})
		}
	}
	return out
}

func isolated(choose chooseNodes) drawPartition {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
		chosen, err := choose(ctx, c, r)
		return linksBetween(chosen, cluster.NodesExcept(c.Len(), chosen)), "isolated " + c.Names(chosen), err
	}
}

func halves(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	all := cluster.DrawNodes(c, r, c.Len())
	few, many := all[:(c.Len()-1)/2], all[(c.Len()-1)/2:]
	return linksBetween(few, many), c.Names(few) + " | " + c.Names(many), nil
}

func ring(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	circle := cluster.DrawNodes(c, r, c.Len())
	return ringEdges(circle), "ring: " + c.Names(circle), nil
}

// ringEdges returns the links to cut so that each node of a ring reaches only its nearest neighbors. Each node keeps
// the same number of neighbors on both sides: the fewest with which it forms a majority.
func ringEdges(circle []int) (out edges) {
	n := len(circle)
	reach := (n/2 + 1) / 2 // number of reachable neighbors on each side
	for i := range circle {
		for j := i + 1; j < n; j++ {
			if d := min(j-i, n-(j-i)); d > reach {
				out = append(out, linksBetween(circle[i:i+1], circle[j:j+1])...)
			}
		}
	}
	return out
}

func bridge(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	all := cluster.DrawNodes(c, r, c.Len())
	middle, rest := all[0], all[1:]
	left, right := rest[:len(rest)/2], rest[len(rest)/2:]
	what := fmt.Sprintf("%s | %s, connected by %s", c.Names(left), c.Names(right), c.Nodes[middle].Name)
	return linksBetween(left, right), what, nil
}

func pairOnly(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	two := cluster.DrawNodes(c, r, 2)
	return linksBetween(two[:1], two[1:]), "cut the link between " + c.Names(two), nil
}

func oneWayPair(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	two := cluster.DrawNodes(c, r, 2)
	what := fmt.Sprintf("%s receives nothing from %s", c.Nodes[two[1]].Name, c.Nodes[two[0]].Name)
	return edges{{two[0], two[1]}}, what, nil
}

// Values of oneWay's parameter deaf.
const inbound, outbound = true, false

// oneWay cuts the links from all other nodes to the chosen node if deaf is set, and otherwise the opposite direction.
func oneWay(choose chooseNodes, deaf bool) drawPartition {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
		chosen, err := choose(ctx, c, r)
		if err != nil {
			return nil, "", err
		}
		var out edges
		for _, other := range cluster.NodesExcept(c.Len(), chosen) {
			e := [2]int{chosen[0], other}
			if deaf {
				e = [2]int{other, chosen[0]}
			}
			out = append(out, e)
		}
		if deaf {
			return out, c.Names(chosen) + " receives nothing from other nodes", nil
		}
		return out, "other nodes receive nothing from " + c.Names(chosen), nil
	}
}

func clientsOff(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	chosen := cluster.DrawNodes(c, r, 1)
	return linksBetween([]int{cluster.Clients}, chosen), "clients do not reach " + c.Names(chosen), nil
}

func clientsUnanswered(_ context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	chosen := cluster.DrawNodes(c, r, 1)
	return edges{{chosen[0], cluster.Clients}}, "clients receive nothing from " + c.Names(chosen), nil
}

// halfOpen restarts a node while its links are cut. The resets of its connections are lost, so the other nodes and the
// clients continue to use connections to the old process until the links are mended or the connections time out.
func halfOpen(_ context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	chosen := cluster.DrawNodes(c, r, 1)
	lost := linksBetween(chosen, append(cluster.NodesExcept(c.Len(), chosen), cluster.Clients))
	err := lost.each(c.Cut)
	if err == nil {
		err = errors.Join(c.Kill(chosen[0]), c.Nodes[chosen[0]].Start())
	}
	heal := func(context.Context) error { return lost.each(c.Mend) }
	return "restarted " + c.Names(chosen) + " behind cut links", heal, err
}
