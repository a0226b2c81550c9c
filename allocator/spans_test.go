package allocator_test

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// spanCluster is five nodes with the shards of a partitioned group. The ID of a shard is its index plus 100.
type spanCluster struct {
	*allocator.Snapshot
	t      *testing.T
	shards []allocator.Range
}

// newSpanCluster returns a cluster in which n shards have just been split off, and so are on the same nodes.
func newSpanCluster(t *testing.T, n int, describe func(*allocator.Range)) *spanCluster {
	c := &spanCluster{Snapshot: allocator.NewSnapshot(), t: t}
	for id := range base.NodeID(5) {
		c.SetNode(allocator.Node{ID: id + 1, State: allocator.Active})
	}
	for range n {
		r := allocator.Range{
			Keyspace:    base.KeyspaceID(101).AsManaged(),
			Partitioned: true,
			Leader:      1,
			Replicas:    []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}},
		}
		describe(&r)
		c.shards = append(c.shards, r)
	}
	return c
}

// settle carries out decisions until there are none, and returns their number.
func (c *spanCluster) settle() (steps int) {
	for seed := range uint64(1000) {
		for i, r := range c.shards {
			r.ID = base.RangeID(100 + i)
			c.Put(r)
		}
		decisions, _ := allocator.Decide(c.Snapshot, seed, 64)
		steps += len(decisions)
		if len(decisions) == 0 {
			return steps
		}
		for _, d := range decisions {
			if d.Voters != nil {
				c.shards[d.Range-100].Replicas = d.Replicas()
			}
			if d.Leader != 0 {
				c.shards[d.Range-100].Leader = d.Leader
			}
		}
	}
	c.t.Fatal("balancing does not end")
	return steps
}

// skews returns the highest bytes and load of a node, relative to the mean.
func (c *spanCluster) skews() (bytes, load float64) {
	var bytesOf, loadOf [6]float64
	for _, r := range c.shards {
		loadOf[r.Leader], load = loadOf[r.Leader]+r.Load, load+r.Load
		for _, x := range r.Replicas {
			bytesOf[x.Node], bytes = bytesOf[x.Node]+float64(r.Bytes), bytes+float64(r.Bytes)
		}
	}
	return 5 * slices.Max(bytesOf[:]) / bytes, 5 * slices.Max(loadOf[:]) / load
}

func TestPartitionedShardsSpreadWithoutChurn(t *testing.T) {
	for seed := range uint64(200) {
		rnd := rand.New(rand.NewPCG(seed, 0))
		c := newSpanCluster(t, 32, func(r *allocator.Range) {
			r.Bytes, r.Load = 50<<20+rnd.Int64N(50<<20), 40+20*rnd.Float64()
		})
		want := func(phase string, maxSteps int, maxLoad float64) {
			steps := c.settle()
			if bytes, load := c.skews(); steps > maxSteps || bytes > 1.1 || load > maxLoad {
				t.Errorf("seed %d, %s: got %d steps, bytes %.2f and load %.2f; want at most %d, 1.1 and %.2f",
					seed, phase, steps, bytes, load, maxSteps, maxLoad)
			}
		}
		want("growth", 75, 1.25) // an even spread needs 38 copies, and 26 leaders must leave n1

		steady, steps := slices.Clone(c.shards), 0
		for range 50 {
			for i := range c.shards {
				c.shards[i].Load = steady[i].Load * (0.9 + 0.2*rnd.Float64())
			}
			steps += c.settle()
		}
		if steps > 5 {
			t.Errorf("seed %d: got %d steps for 50 rounds of noise, want at most 5", seed, steps)
		}

		hot := &c.shards[rnd.IntN(32)]
		hot.Bytes, hot.Load = hot.Bytes/8, 800
		c.shards = append(c.shards, slices.Repeat([]allocator.Range{*hot}, 7)...)
		want("hot spot", 14, 1.4)
	}
}

func TestWhichPartitionedShardsAreBalanced(t *testing.T) {
	for name, c := range map[string]struct {
		describe func(*allocator.Range)
		want     bool
	}{
		"idle":                  {func(r *allocator.Range) { r.Bytes = 1 << 30 }, true},
		"without data":          {func(r *allocator.Range) { r.Load = 5 }, true},
		"empty and permanent":   {func(r *allocator.Range) { r.Permanent = true }, true},
		"empty, about to merge": {func(*allocator.Range) {}, false},
		"new":                   {func(r *allocator.Range) { r.Bytes, r.Load, r.Unmeasured = 1<<30, 100, true }, false},
		"merging":               {func(r *allocator.Range) { r.Bytes, r.Load, r.Busy = 1<<30, 100, "merge" }, false},
	} {
		if steps := newSpanCluster(t, 10, c.describe).settle(); (steps > 0) != c.want {
			t.Errorf("%s: got %d steps, want some: %t", name, steps, c.want)
		}
	}
}

func TestPartitionedShardsKeepConstraintsAndZones(t *testing.T) {
	c := newSpanCluster(t, 20, func(r *allocator.Range) { r.Bytes, r.Load = 1<<30, 100 })
	for i, zone := range []string{"a", "b", "c", "c", "d"} {
		locality := []allocator.Tier{{Key: "zone", Value: zone}}
		c.SetNode(allocator.Node{ID: base.NodeID(i + 1), State: allocator.Active, Locality: locality})
	}
	c.SetPolicy(allocator.Policy{Default: allocator.Placement{
		Constraints: []allocator.Constraint{{Kind: allocator.Forbidden, Key: "zone", Value: "d"}},
	}})
	c.settle()
	var got [5]int
	for _, r := range c.shards {
		for _, x := range r.Replicas {
			got[x.Node-1]++
		}
	}
	if want := [5]int{20, 20, 10, 10, 0}; got != want {
		t.Errorf("copies by node: got %v, want %v", got, want)
	}
}

// Cold shards are cheaper to place, so they can fill the other nodes before the last hot shard has left.
func TestHotShardDisplacesColdOnes(t *testing.T) {
	c := newSpanCluster(t, 8+48, func(r *allocator.Range) {
		r.Replicas = append(r.Replicas, allocator.Replica{Node: 4}, allocator.Replica{Node: 5})
		r.Load = 10
	})
	c.SetPolicy(allocator.Policy{Default: allocator.Placement{Replicas: 5}})
	for i, leader := range []base.NodeID{1, 1, 1, 2, 2, 3, 4, 5} {
		c.shards[i].Load, c.shards[i].Leader = 200, leader
	}
	for i := 8; i < len(c.shards); i++ {
		c.shards[i].Leader = base.NodeID(3 + i%3)
	}
	c.settle()
	if _, load := c.skews(); load > 1.25 {
		t.Errorf("got %.2f times the mean load, want at most 1.25", load)
	}
	rnd, steady := rand.New(rand.NewPCG(1, 0)), slices.Clone(c.shards[:8])
	for range 100 {
		for i := range steady {
			c.shards[i].Load = steady[i].Load * (0.8 + 0.4*rnd.Float64())
		}
		c.settle()
		for i := range steady {
			if c.shards[i].Leader != steady[i].Leader {
				t.Fatalf("noise has moved the hot shard %d", i)
			}
		}
	}
}

// Zones of one region are a few milliseconds apart. That must not keep a hot spot on the nodes on which it has split.
func TestHotShardsSpreadOnlyToNearNodes(t *testing.T) {
	for trip, want := range map[time.Duration]float64{2 * time.Millisecond: 1, 80 * time.Millisecond: 2} {
		c := newSpanCluster(t, 5, func(r *allocator.Range) { r.Load = 200 })
		for id := range base.NodeID(2) {
			distances := map[base.NodeID]time.Duration{1: trip, 2: trip, 3: trip}
			c.SetNode(allocator.Node{ID: id + 4, State: allocator.Active, Distances: distances})
		}
		c.settle()
		if _, load := c.skews(); load != want {
			t.Errorf("round trip %s: got %.2f times the mean load, want %.2f", trip, load, want)
		}
	}
}

func TestObserversOfPartitionedShardsSpread(t *testing.T) {
	c := newSpanCluster(t, 8, func(r *allocator.Range) {
		r.Bytes = 1 << 30
		r.Replicas = append(r.Replicas, allocator.Replica{Node: 4, Role: allocator.Learner, Kind: allocator.Observer})
	})
	for _, id := range []base.NodeID{4, 5} {
		c.SetNode(allocator.Node{ID: id, State: allocator.Active, Attributes: []string{"reports"}})
	}
	c.SetPolicy(allocator.Policy{Default: allocator.Placement{
		Replicas:            3,
		Constraints:         []allocator.Constraint{{Kind: allocator.Forbidden, Value: "reports"}},
		Observers:           1,
		ObserverConstraints: []allocator.Constraint{{Value: "reports"}},
	}})
	c.settle()
	if old, added := c.Holding(4).Replicas, c.Holding(5).Replicas; old != 4 || added != 4 {
		t.Errorf("got %d and %d observers on the two nodes, want 4 on each", old, added)
	}
}
