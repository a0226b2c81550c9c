package allocator

import (
	"cmp"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
	"github.com/cairndb/cairn/internal/base"
)

const (
	maxDecisions = 1000 // per pass
	// A pass examines only some ranges, so the cluster counts as balanced after this many passes without a decision.
	idlePasses = 200
)

// planner times passes over a snapshot, and applies their decisions.
type planner struct {
	snapshot  *allocator.Snapshot
	random    *rand.Rand
	table     *report.Table
	durations []time.Duration // of the passes since the last call of record
}

func timePasses(env *suite.Env, nodes, ranges int) error {
	p := &planner{
		snapshot: allocator.NewSnapshot(),
		random:   rand.New(rand.NewPCG(env.Seed, 0)),
		table:    env.NewTable(fmt.Sprintf("Passes with %d nodes and %d ranges", nodes, ranges), ""),
	}
	p.populate(nodes, ranges)
	p.pass(nil)
	usage, err := cluster.UsageOf(os.Getpid())
	if err != nil {
		return err
	}
	p.record("full pass").Add("peak resident memory, MB", usage.PeakResident/1e6)
	p.balance()
	p.record("until balanced")
	p.pass(func() { p.snapshot.SetPolicy(p.snapshot.Policy()) })
	p.record("full pass when balanced")

	for range 1000 {
		r, _ := p.snapshot.Range(base.RangeID(base.FirstFreeID + p.random.IntN(ranges)))
		r.Load *= 1.5
		r.Bytes += r.Bytes / 10
		p.pass(func() { p.snapshot.Put(r) })
	}
	p.record("one range changed")

	changeZone := func(caseName string, state allocator.NodeState) {
		p.pass(func() {
			for i := 1; i < nodes; i += zones {
				p.setNode(i, state)
			}
		})
		p.balance()
		p.record(caseName)
	}
	changeZone("a zone is suspect", allocator.Suspect)
	changeZone("a zone has failed", allocator.Failed)
	return nil
}

// populate places each range in three zones, and on a random node in each of them.
func (p *planner) populate(nodes, ranges int) {
	policy := allocator.DefaultPolicy()
	policy.Imbalance, policy.MovesPerNode, policy.Moves = imbalance, 4, 4096
	p.snapshot.SetPolicy(policy)
	for i := range nodes {
		p.setNode(i, allocator.Active)
	}
	for i := range ranges {
		r := allocator.Range{
			ID:         base.RangeID(base.FirstFreeID + i),
			Keyspace:   base.FirstFreeID,
			Generation: 1,
			Bytes:      int64(16e6 * math.Exp(p.random.NormFloat64())),
			Load:       10 * math.Exp(p.random.NormFloat64()),
		}
		firstZone := p.random.IntN(zones)
		for replica := range 3 {
			zone := (firstZone + replica*zones/3) % zones
			node := p.random.IntN(nodes/zones)*zones + zone
			r.Replicas = append(r.Replicas, allocator.Replica{Node: base.NodeID(node + 1), Role: allocator.Voter})
		}
		r.Leader = r.Replicas[0].Node
		p.snapshot.Put(r)
	}
}

// setNode sets the state of the node with index i, which is in zone i mod zones.
func (p *planner) setNode(i int, state allocator.NodeState) {
	locality := []allocator.Tier{{Key: "zone", Value: fmt.Sprint("z", i%zones+1)}}
	p.snapshot.SetNode(allocator.Node{ID: base.NodeID(i + 1), State: state, Weight: 1, Locality: locality})
}

// pass times an optional change of the snapshot together with the following pass. It returns the number of decisions.
func (p *planner) pass(change func()) int {
	start := time.Now()
	if change != nil {
		change()
	}
	decisions, _ := allocator.Decide(p.snapshot, p.random.Uint64(), maxDecisions)
	p.durations = append(p.durations, time.Since(start))
	for _, decision := range decisions {
		p.apply(decision)
	}
	return len(decisions)
}

func (p *planner) balance() {
	for idle := 0; idle < idlePasses; idle++ {
		if p.pass(nil) > 0 || p.snapshot.Unprocessed() > 0 {
			idle = 0
		}
	}
}

func (p *planner) apply(decision allocator.Decision) {
	r, _ := p.snapshot.Range(decision.Range)
	if decision.Voters != nil {
		r.Replicas = r.Replicas[:0]
		for _, node := range decision.Voters {
			r.Replicas = append(r.Replicas, allocator.Replica{Node: node, Role: allocator.Voter})
		}
		r.Generation++
		if !slices.Contains(decision.Voters, r.Leader) {
			r.Leader = decision.Voters[0]
		}
	}
	r.Leader = cmp.Or(decision.Leader, r.Leader)
	p.snapshot.Put(r)
}

func (p *planner) record(caseName string) *report.Block {
	out := p.table.NewBlock(caseName, suite.Cairn)
	out.Count("passes", len(p.durations))
	out.AddQuantiles("duration", p.durations)
	p.durations = nil
	log.Print(out)
	return out
}
