package cluster

import (
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// DrawNodes returns n random nodes.
func DrawNodes(c *Cluster, r *base.Rand, n int) []int {
	all := make([]int, c.Len())
	for i := range all {
		all[i] = i
	}
	for i := len(all) - 1; i > 0; i-- {
		j := int(r.Int63n(int64(i + 1)))
		all[i], all[j] = all[j], all[i]
	}
	return all[:n]
}

// OneOf returns a random choice.
func OneOf[T any](r *base.Rand, choices ...T) T { return choices[r.Int63n(int64(len(choices)))] }

// OneIn returns true with a probability of 1/n.
func OneIn(r *base.Rand, n int64) bool { return r.Int63n(n) == 0 }

// RandomNode returns the index of a random node.
func (c *Cluster) RandomNode(r *base.Rand) int { return int(r.Int63n(int64(len(c.Nodes)))) }

// NodesExcept returns the indexes in [0, n) that are not in excluded.
func NodesExcept(n int, excluded []int) (out []int) {
	for i := range n {
		if !slices.Contains(excluded, i) {
			out = append(out, i)
		}
	}
	return out
}

// Sample returns n random elements of a slice, or all elements if it has fewer.
func Sample[T any](r *base.Rand, items []T, n int64) (out []T) {
	for items = slices.Clone(items); int64(len(out)) < n && len(items) > 0; {
		i := int(r.Int63n(int64(len(items))))
		out, items = append(out, items[i]), slices.Delete(items, i, i+1)
	}
	return out
}

// StorageNodes returns the nodes that run the database in a random order, without the spare node.
func (c *Cluster) StorageNodes(r *base.Rand) []*Node {
	return slices.DeleteFunc(Sample(r, c.Nodes, int64(c.Len())), func(n *Node) bool { return n.Endpoint == "" })
}

// NextTurn returns the next number of a named sequence, which cycles through [0, n) from a random start.
func (c *Cluster) NextTurn(r *base.Rand, name string, n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, started := c.turns[name]; !started {
		c.turns[name] = int(r.Int63n(int64(n)))
	}
	c.turns[name]++
	return c.turns[name] % n
}
