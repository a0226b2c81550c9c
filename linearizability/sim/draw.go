package sim

import (
	"sort"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// The simulator runs only these workloads. Those with watches, client leases or transactions over several ranges need
// real nodes.
var (
	singleRangeWorkloads = []string{"register", "set", "append", "txn", "bank", "monotonic"}
	simulatedWorkloads   = append([]string{spreadWorkload, snapshotWorkload}, singleRangeWorkloads...)
)

// Filter restricts the plans that Draw returns.
type Filter struct {
	Classes []string // fault classes to draw from, such as F01; empty means all
}

// Draw generates the random plan for a seed. The same arguments always give the same plan.
func Draw(seed uint64, only Filter) *Plan {
	r := base.NewRand(mix(seed))
	p := &Plan{
		Version: PlanVersion,
		Seed:    seed,
		Nodes:   3 + int(r.Int63n(3)),
		Ranges:  1 + int(r.Int63n(3)),
		Clients: 1 + int(r.Int63n(5)),
		Length:  between(r, 20*time.Second, 40*time.Second),
		Ops:     300 + int(r.Int63n(1200)),
		LogKeep: []int{5, 20, 100, 1000}[r.Int63n(4)],
	}
	p.Think = time.Duration(int64(p.Length)*int64(p.Ranges*p.Clients)/int64(p.Ops)) * 3 / 4
	p.Pebble = r.Int63n(50) == 0
	for range p.Ranges {
		p.Workload = append(p.Workload, singleRangeWorkloads[r.Int63n(int64(len(singleRangeWorkloads)))])
	}
	p.Network = NetworkPlan{
		Delay:  between(r, 50*time.Microsecond, 2*time.Millisecond),
		Jitter: between(r, 0, 2*time.Millisecond),
	}
	if r.Int63n(4) == 0 {
		p.Network.Delay = between(r, 2*time.Millisecond, 40*time.Millisecond)
	}
	if r.Int63n(2) == 0 {
		p.Network.Loss = int(r.Int63n(20_000))
		p.Network.Duplicate = int(r.Int63n(20_000))
		p.Network.Reorder = int(r.Int63n(50_000))
	}
	p.Disk = DiskPlan{
		Sync:   between(r, 50*time.Microsecond, 3*time.Millisecond),
		Jitter: between(r, 0, 3*time.Millisecond),
		Apply:  between(r, 10*time.Microsecond, 2*time.Millisecond),
	}
	for range p.Nodes {
		p.Clock = append(p.Clock, ClockPlan{Offset: between(r, 0, time.Hour), Drift: int(r.Int63n(2000) - 1000)})
	}
	var pool []*kind
	// Each kind of fault joins the pool with a probability of quarters/4.
	quarters := 1 + r.Int63n(4)
	// The kinds at the end of the table have their own draw functions, which are called below.
	specialKinds := len(splitKinds) + len(mergeKinds) + len(targetedKinds) + len(staleStoreKinds) + len(damageKinds)
	for i := range kinds[:len(kinds)-specialKinds] {
		if only.allows(kinds[i].Class) && r.Int63n(4) < quarters {
			pool = append(pool, &kinds[i])
		}
	}
	count := int(r.Int63n(24))
	if len(pool) == 0 || r.Int63n(20) == 0 {
		count = 0
	}
	if r.Int63n(5) == 0 && len(pool) > 0 {
		pool = pool[:1]
	}
	for range count {
		k := pool[r.Int63n(int64(len(pool)))]
		f := Fault{Kind: k.Kind, At: between(r, 0, p.Length)}
		k.draw(r, p, &f)
		p.Faults = append(p.Faults, f)
	}
	p.HibernateAfter = []time.Duration{0, 100 * time.Millisecond, time.Second, 4 * time.Second}[r.Int63n(4)]
	if r.Int63n(3) == 0 {
		for i := range p.Clock {
			p.Clock[i].Drift = int(r.Int63n(2*maxDrift) - maxDrift)
		}
	}
	p.SingleReplica = r.Int63n(10) == 0
	drawSplits(r, p, only)
	drawMerges(r, p, only)
	drawTargeted(r, p, only)
	drawStaleStores(r, p, only)
	drawDamage(p, only)
	drawSegments(p)
	p.FailoverAfter = max(0, between(r, -2*time.Second, 2*time.Second))
	sort.SliceStable(p.Faults, func(i, j int) bool { return p.Faults[i].At < p.Faults[j].At })
	return p
}

// drawSegments draws the size of log segments. It uses a separate random stream, so that it does not affect the rest of
// the plan.
func drawSegments(p *Plan) {
	r := base.NewRand(mix(p.Seed + 1<<40))
	p.SegmentBytes = []int{128, 128, 128, 512, 512, 2048, 2048, 8192}[r.Int63n(8)]
}

func (o Filter) allows(class string) bool {
	for _, c := range o.Classes {
		if c == class {
			return true
		}
	}
	return len(o.Classes) == 0
}
