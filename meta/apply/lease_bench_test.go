package apply_test

import (
	"fmt"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/raftgroup"
)

// leasedKeys is the total number of keys of all leases.
const leasedKeys = 100_000

// onLeased applies one command to a range in which the leases have equal numbers of keys. With events, changes are
// reported together with the previous versions. The result is per key.
func onLeased(b *testing.B, leases int, events bool, make func(*replica) *kvpb.Command) {
	for range b.N {
		b.StopTimer()
		eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: b.TempDir()})
		must(b, err)
		d, err := desctest.Parse("r9 ks9 [-∞, +∞) gen 1: 1@n1 next 2")
		must(b, err)
		r := bootstrap(b, eng, 1, d)
		var seq uint64
		do := func(cmd *kvpb.Command) *raftpb.Entry {
			seq++
			return entry(b, apply.InitialIndex+seq, raftgroup.ProposalID{Node: 2, Seq: seq}, cmd, nil)
		}
		for id := int64(1); id <= int64(leases); id++ {
			must(b, r.apply(b, false, do(leaseGrant(id<<49, 60))))
		}
		var entries []*raftpb.Entry
		for i := range leasedKeys {
			id := int64(i%leases + 1)
			entries = append(entries, do(leasePut(b, fmt.Sprintf("%d/%012d", i/leases%10, i), "v", id<<49, false)))
			if len(entries) == 1000 {
				must(b, r.apply(b, false, entries...))
				entries = entries[:0]
			}
		}
		r.machine.WantEvents(events, events)
		last := do(make(r))
		b.StartTimer()
		must(b, r.apply(b, false, last))
		b.StopTimer()
		must(b, eng.Close())
		b.StartTimer()
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/leasedKeys, "ns/key")
}

// BenchmarkRevoke revokes a lease with all keys, with and without events.
func BenchmarkRevoke(b *testing.B) {
	for _, events := range []bool{false, true} {
		b.Run(fmt.Sprintf("events=%t", events), func(b *testing.B) {
			onLeased(b, 1, events, func(*replica) *kvpb.Command { return leaseRevoke(&kvpb.LeaseRevoke{Id: 1 << 49}) })
		})
	}
}

// BenchmarkSplitLeased splits a range in the middle of the leases' keys: leases with ten keys each, and a single lease.
func BenchmarkSplitLeased(b *testing.B) {
	for _, leases := range []int{1, leasedKeys / 10} {
		b.Run(fmt.Sprintf("leases=%d", leases), func(b *testing.B) {
			onLeased(b, leases, false, func(r *replica) *kvpb.Command {
				cmd, err := apply.Split(r.machine.Descriptor(), []byte("5"), 10)
				must(b, err)
				return cmd
			})
		})
	}
}
