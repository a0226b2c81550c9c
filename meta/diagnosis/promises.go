package diagnosis

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/scheduler"
)

// This file sums up the verdicts of each keyspace.

// keyspaceVerdicts is a keyspace or a shard group with the totals of its ranges.
type keyspaceVerdicts struct {
	record  *metapb.KeyspaceRecord
	totals  []*kvpb.VerdictTotal
	repairs []*kvpb.RepairProgress
	ranges  uint32 // including those that are not accounted for
}

// Promises returns the promise of each keyspace and shard group, ordered by ID. It does not modify the cluster.
func Promises(cluster *Cluster) (promises []*clusterpb.Promise) {
	for _, k := range cluster.keyspaceVerdicts() {
		p := k.promise()
		for _, n := range cluster.Members.GetNodes() {
			if p.ShardGroup && !p.Dataless && isUnmeasured(n, p.Keyspace) {
				p.UnmeasuredNodes = append(p.UnmeasuredNodes, n.Record.NodeId)
			}
		}
		promises = append(promises, p)
	}
	return promises
}

// isUnmeasured reports whether a node has a storage for a group, and is not known to receive its vitals.
func isUnmeasured(n *clusterpb.NodeInfo, group string) bool {
	hasStorage := false
	for _, a := range n.Record.Agents {
		hasStorage = hasStorage || a.Group == group
	}
	return hasStorage && !liveness.IsFinal(n.Record.State) &&
		!slices.ContainsFunc(n.Health.GetLoad().GetStorages(), func(s *metapb.StorageVitals) bool {
			return s.Group == group && s.Measured
		})
}

// keyspaceVerdicts leaves out the verdicts on dropped keyspaces. It adds a total of unknown ranges to a keyspace that
// has fewer verdicts than it is known to have ranges.
func (c *Cluster) keyspaceVerdicts() (all []*keyspaceVerdicts) {
	byID := map[uint64]*keyspaceVerdicts{}
	add := func(id uint64) {
		byID[id] = &keyspaceVerdicts{record: &metapb.KeyspaceRecord{KeyspaceId: id, Name: base.KeyspaceID(id).String()}}
	}
	for id := base.KeyspaceRoot; id <= base.KeyspaceDefault; id++ {
		add(uint64(id))
	}
	for _, g := range c.Status.GetShardGroups() {
		if !c.Records.Read {
			byID[g.Record.KeyspaceId] = &keyspaceVerdicts{record: g.Record}
		}
	}
	for _, record := range c.Records.Keyspaces {
		byID[record.KeyspaceId] = &keyspaceVerdicts{record: record}
	}
	for _, t := range c.Verdicts.GetTotals() {
		if byID[t.KeyspaceId] == nil && !c.Records.Read {
			add(t.KeyspaceId)
		}
		if k := byID[t.KeyspaceId]; k != nil {
			k.totals, k.ranges = append(k.totals, t), k.ranges+t.Count
		}
	}
	for _, r := range c.Verdicts.GetRepairs() {
		if k := byID[r.KeyspaceId]; k != nil {
			k.repairs = append(k.repairs, r)
		}
	}
	for _, id := range slices.Sorted(maps.Keys(byID)) {
		k, least := byID[id], uint32(1)
		if g := k.record.ShardGroup; g != nil && !desc.PartitionedGroup(g) {
			least = g.Shards
		}
		if k.ranges < least {
			missing := &kvpb.VerdictTotal{KeyspaceId: id, Count: least - k.ranges, Unknown: true}
			missing.Survives = allocator.SurviveNone
			k.totals, k.ranges = append(k.totals, missing), least
		}
		all = append(all, k)
	}
	return all
}

func (k *keyspaceVerdicts) promise() *clusterpb.Promise {
	p := &clusterpb.Promise{
		Keyspace:   k.record.Name,
		KeyspaceId: k.record.KeyspaceId,
		ShardGroup: k.record.ShardGroup != nil,
		Dataless:   k.record.ShardGroup.GetDataless(),
		Shards:     k.ranges,
	}
	strongest, weakest, fewest := k.totals[0], k.totals[0], uint32(math.MaxUint32)
	for _, t := range k.totals {
		if t.PromisedRank > strongest.PromisedRank {
			strongest = t
		}
		if t.SurvivesRank < weakest.SurvivesRank {
			weakest = t
		}
		p.CopiesWanted, p.WitnessesWanted = max(p.CopiesWanted, t.Wanted), max(p.WitnessesWanted, t.WantedWitnesses)
		if !t.Unknown {
			fewest = min(fewest, t.Working)
		}
		switch v := scheduler.VerdictOf(t); {
		case v.Kept():
			p.Keeping += t.Count
		case v.Unknown:
			p.Unknown = addToSet(p.Unknown, t, "" /* detail */)
		case v.Outage != allocator.NoOutage:
			p.Unavailable = addToSet(p.Unavailable, t, v.Outage.String())
		case v.LacksCopies():
			p.LackingCopies = addToSet(p.LackingCopies, t, t.DependsOn)
		case v.Exposed():
			p.Exposed = addToSet(p.Exposed, t, t.DependsOn)
		}
		if t.Violated != "" {
			p.Violating = addToSet(p.Violating, t, t.Violated)
		}
	}
	p.Kept, p.Promised, p.Survives = p.Keeping == p.Shards, strongest.Promised, weakest.Survives
	if fewest != math.MaxUint32 {
		p.CopiesWorking = fewest
	}
	if p.Shards == 1 && p.Unknown == nil && p.Unavailable == nil {
		p.Primary = k.totals[0].Leader
	}
	p.Repair = k.repair()
	return p
}

// addToSet adds the ranges of a total to a set, which may be nil. It ignores an empty detail.
func addToSet(set *clusterpb.ShardSet, t *kvpb.VerdictTotal, detail string) *clusterpb.ShardSet {
	set = cmp.Or(set, &clusterpb.ShardSet{})
	set.Count += t.Count
	set.Shards, set.Ranges = smallest(set.Shards, t.Shards...), smallest(set.Ranges, t.Ranges...)
	if detail != "" {
		set.Details = smallest(set.Details, detail)
	}
	return set
}

// smallest returns up to maxSubjects distinct elements of both lists, in ascending order.
func smallest[T cmp.Ordered](list []T, more ...T) []T {
	all := slices.Compact(slices.Sorted(slices.Values(slices.Concat(list, more))))
	return all[:min(len(all), maxSubjects)]
}

// repair returns nil if no copy is missing.
func (k *keyspaceVerdicts) repair() *clusterpb.Repair {
	r := &clusterpb.Repair{}
	for _, t := range k.totals {
		if !t.Unknown && t.Working < t.Wanted {
			r.CopiesMissing += t.Count * (t.Wanted - t.Working)
			r.BytesLeft += t.MissingBytes
			r.Waiting = cmp.Or(r.Waiting, t.Waiting)
		}
	}
	if r.CopiesMissing == 0 {
		return nil
	}
	var elapsed int64
	for _, p := range k.repairs {
		r.CopiesInFlight = min(r.CopiesInFlight+p.CopiesInFlight, r.CopiesMissing)
		r.CopiesDone += p.CopiesDone
		r.BytesDone += p.BytesDone + p.BytesInFlight
		r.BytesLeft -= min(r.BytesLeft, p.BytesInFlight)
		elapsed = max(elapsed, p.ElapsedMicros)
	}
	// Large copies are limited by their bytes, and small ones by their number. The slower estimate counts.
	estimate := func(left, done uint64) int64 {
		if done == 0 {
			return 0
		}
		return int64(min(float64(elapsed)*float64(left)/float64(done), math.MaxInt64/2))
	}
	if r.CopiesInFlight > 0 {
		r.LeftMicros = max(estimate(r.BytesLeft, r.BytesDone), estimate(uint64(r.CopiesMissing), uint64(r.CopiesDone)))
	}
	return r
}
