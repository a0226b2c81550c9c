package sim

import (
	"flag"
	"testing"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

var (
	firstShardSeed = flag.Uint64("first-shard-seed", 1, "first seed of TestShardGuarantees")
	shardSeeds     = flag.Uint64("shard-seeds", 30, "number of seeds of TestShardGuarantees")
)

// Busy shards suffer far more overlapping faults of the database than in drawn plans.
func TestShardGuarantees(t *testing.T) {
	fired := map[FaultKind]int{}
	for seed := *firstShardSeed; seed < *firstShardSeed+*shardSeeds; seed++ {
		for kind, n := range checkPasses(t, busyShards(seed)).Fired {
			fired[kind] += n
		}
		if t.Failed() {
			return
		}
	}
	if missing := (&Summary{Fired: fired}).UnfiredFaults(Filter{Classes: []string{shardClass}}); len(missing) > 0 {
		t.Errorf("faults without an effect: %v", missing)
	}
}

func busyShards(seed uint64) *Plan {
	p, r := faultFreePlan(seed), base.NewRand(mix(seed))
	p.Nodes, p.Ranges, p.Workload, p.Shards, p.Agents = 4+
		int(seed%2), 0, nil, []string{"register", "append", "bank"}, seed%4 != 0
	p.Ops, p.Think, p.HibernateAfter = 2000, 40*time.Millisecond, 100*time.Millisecond
	p.Disk.Jitter, p.Network.Jitter = between(r, 0, 10*time.Millisecond), between(r, 0, 5*time.Millisecond)
	for at := time.Duration(0); at < p.Length; at += exponential(r, 200*time.Millisecond) {
		f := Fault{Kind: shardKinds[r.Int63n(int64(len(shardKinds)))].Kind, At: at}
		drawOutage(r, p, &f)
		f.For = min(f.For, 1500*time.Millisecond)
		p.Faults = append(p.Faults, f)
	}
	return p
}
