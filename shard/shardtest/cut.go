package shardtest

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/cairndb/cairn/shard"
)

// cut is a split or a merge. Its methods take Cairn's steps, and fail the test on errors.
type cut struct {
	*group   // the first source
	from, to []*group
}

// partitionBy makes the shard the only one of a partitioned group, and restarts the nodes to measure their traffic.
func (g *group) partitionBy(p shard.Partition) {
	g.partition, g.values, g.lastID, g.traffic = p, map[string]string{}, new(g.id), newTraffic()
	for i := range keyCount {
		g.keys = append(g.keys, fmt.Sprintf("key%03d", i))
	}
	slices.SortFunc(g.keys, func(a, b string) int { return bytes.Compare(g.routingKey(a), g.routingKey(b)) })
	for _, n := range []*node{g.a, g.b, g.c, g.d} {
		g.restart(n)
	}
}

func (g *group) routingKey(key string) []byte { return g.partition.RoutingKey([]byte(key)) }

// keysIn returns the keys whose routing keys are in a span.
func (g *group) keysIn(s shard.Span, keys []string) []string {
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return !s.Contains(g.routingKey(key)) })
}

// write gives keys random values of about the given size.
func (g *group) write(size int, keys ...string) {
	g.Helper()
	for _, key := range keys {
		random := make([]byte, size*3/4)
		_, _ = rand.Read(random) // never fails
		g.values[key] = base64.RawStdEncoding.EncodeToString(random)
		g.must("Put", g.leader, g.leader.Put(g.ctx, g.id, key, g.values[key]))
	}
}

// writeSome writes the first, the middle and the last keys, which are those next to the boundaries of a split.
func (g *group) writeSome() {
	g.Helper()
	n := len(g.keys)
	g.write(smallValueBytes, g.keys[0], g.keys[n/2-1], g.keys[n/2], g.keys[n-1])
}

// wantValues checks that the leader has the latest value of each key of the shard.
func (g *group) wantValues(when string) {
	g.Helper()
	for _, key := range g.keys {
		got, err := g.leader.Get(g.ctx, g.id, key)
		if want := g.values[key]; err != nil || got != want {
			g.Fatalf("key %q of shard %d on node %s %s: got %.20q (error: %v), want %.20q",
				key, g.id, g.leader.name, when, got, err, want)
		}
	}
}

// successor returns a new shard on the same nodes.
func (g *group) successor(s shard.Span, keys []string) *group {
	*g.lastID++
	next := *g
	next.id, next.span, next.keys = *g.lastID, s, g.keysIn(s, keys)
	next.lease, next.start, next.end = new(atomic.Uint64), shard.Position{}, shard.Position{}
	return &next
}

// planSplit plans a split at the middle key.
func (g *group) planSplit() cut { return g.planSplitAt(g.routingKey(g.keys[len(g.keys)/2])) }

func (g *group) planSplitAt(key []byte) cut {
	left := g.successor(shard.Span{Start: g.span.Start, End: string(key)}, g.keys)
	right := g.successor(shard.Span{Start: string(key), End: g.span.End}, g.keys)
	return cut{g, []*group{g}, []*group{left, right}}
}

func planMerge(left, right *group) cut {
	span := shard.Span{Start: left.span.Start, End: right.span.End}
	whole := left.successor(span, slices.Concat(left.keys, right.keys))
	return cut{left, []*group{left, right}, []*group{whole}}
}

// split splits the shard on the given nodes. The first node leads both halves.
func (g *group) split(nodes ...*node) (left, right *group) {
	g.Helper()
	halves := g.planSplit().complete(nodes...)
	return halves[0], halves[1]
}

// complete takes all steps on the given nodes, and returns the results. The first node leads them.
func (c cut) complete(nodes ...*node) []*group {
	c.Helper()
	c.prepare(nodes...)
	c.stopSources(nodes...)
	c.apply(nodes...)
	c.openResults(nodes...)
	return c.to
}

func (c cut) argument() (arg shard.Cut) {
	for _, g := range c.from {
		arg.From = append(arg.From, shard.Part{ID: g.id, Span: g.span, Position: g.end})
	}
	for _, g := range c.to {
		arg.To = append(arg.To, shard.Part{ID: g.id, Span: g.span, Position: g.start})
	}
	return arg
}

func (n *node) splitter() shard.Splitter { return n.Database.(shard.Splitter) }

func (c cut) prepare(nodes ...*node) {
	c.Helper()
	for _, n := range nodes {
		for _, g := range c.from {
			if n != g.leader {
				g.awaitCaughtUp(n)
			}
		}
		ctx, cancel := context.WithCancel(c.ctx)
		err := n.splitter().PrepareCut(ctx, c.argument())
		cancel() // the preparation must outlive the call
		c.must("PrepareCut", n, err)
	}
}

// stopSources calls Yield for all given nodes at once, including the leader itself, and so determines the positions.
func (c cut) stopSources(nodes ...*node) {
	c.Helper()
	var start shard.Position
	for _, g := range c.from {
		ends, errs := make([]shard.Position, len(nodes)), make(chan error, len(nodes))
		for i, n := range nodes {
			go func(leader Database) {
				var err error
				ends[i], err = leader.Yield(g.ctx, g.id, g.epoch, n.Member)
				errs <- err
			}(g.leader.Database)
		}
		for range nodes {
			g.must("Yield to each copy, including the leader,", g.leader, <-errs)
		}
		g.end = ends[0]
		if len(slices.Compact(slices.Clone(ends))) > 1 {
			g.Fatalf("concurrent calls of Yield returned different positions: %+v", ends)
		}
		start = shard.Position{Epoch: max(start.Epoch, g.end.Epoch), Offset: max(start.Offset, g.end.Offset)}
	}
	for _, g := range c.to {
		g.start, g.epoch = start, start.Epoch
	}
}

func (c cut) apply(nodes ...*node) {
	c.Helper()
	for _, n := range nodes {
		c.must("Cut", n, n.splitter().Cut(c.ctx, c.argument()))
		c.wantResults(n, "after Cut")
	}
}

func (c cut) openResults(nodes ...*node) {
	c.Helper()
	for _, g := range c.to {
		g.elect(nodes[0], nodes[1:]...)
	}
}

func (c cut) wantSources(n *node, when string) {
	c.Helper()
	c.wantCopies(n, c.argument().From, when)
}

func (c cut) wantResults(n *node, when string) {
	c.Helper()
	c.wantCopies(n, c.argument().To, when)
}

// wantCopies checks which of the sources and results a node has.
func (c cut) wantCopies(n *node, want []shard.Part, when string) {
	c.Helper()
	var got []shard.Part
	for _, g := range slices.Concat(c.from, c.to) {
		if s, listed := g.status(n); listed && !s.Held.Missing {
			got = append(got, shard.Part{ID: s.ID, Span: s.Span, Position: s.Held.Position})
			if !s.Held.Whole {
				c.Fatalf("the copy of shard %d on node %s is not whole %s", s.ID, n.name, when)
			}
		}
	}
	if !slices.Equal(got, want) {
		c.Fatalf("Status on node %s %s: got the copies %+v, want %+v", n.name, when, got, want)
	}
}

func (g *group) hasCopy(n *node) bool {
	g.Helper()
	s, listed := g.status(n)
	return listed && !s.Held.Missing
}

// leadAlone makes node a the only member, and the leader.
func (g *group) leadAlone() {
	g.Helper()
	g.members = []*node{g.a}
	g.elect(g.a)
}
