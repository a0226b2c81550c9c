package diagnosis

import (
	"cmp"
	"fmt"
	"math"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/scheduler"
)

// Weakened compares two outcomes for the same keyspaces, and returns the promises that are weaker in the second. It
// uses only the Records and the Verdicts of the clusters.
func Weakened(before, after *Cluster) (weakened []*clusterpb.Weakening) {
	old := map[uint64]*keyspaceVerdicts{}
	for _, k := range before.keyspaceVerdicts() {
		old[k.record.KeyspaceId] = k
	}
	for _, k := range after.keyspaceVerdicts() {
		was := old[k.record.KeyspaceId]
		if was == nil {
			continue
		}
		if what := describeWeakening(was, k); what != "" {
			weakened = append(weakened, &clusterpb.Weakening{Before: was.promise(), After: k.promise(), What: what})
		}
	}
	return weakened
}

// DescribeLowering returns the sentence for a keyspace that would promise less. The name of the cluster is empty.
func DescribeLowering(keyspace, promised string) string {
	return fmt.Sprintf("%s would no longer promise to survive the loss of any %s",
		cmp.Or(keyspace, "the cluster"), promised)
}

func describeWeakening(before, after *keyspaceVerdicts) string {
	was, will := before.promise(), after.promise()
	noun := "ranges"
	if will.ShardGroup {
		noun = "shards"
	}
	some := func(n uint32) string { return fmt.Sprintf("%d of %d %s of %s", n, will.Shards, noun, will.Keyspace) }
	promised := before.leastPromised()
	// The copies of Cairn's own keyspaces, and the voters of a group without data, follow the number of nodes.
	hasFixedCopies := base.KeyspaceID(will.KeyspaceId) > base.KeyspaceSys && !will.Dataless
	switch exposed := after.survivingLess(promised); {
	case will.Unavailable.GetCount() > was.Unavailable.GetCount():
		return some(will.Unavailable.Count) + " would be unavailable"
	case exposed > before.survivingLess(promised):
		return some(exposed) + " would no longer survive the loss of any " + promised.Name
	case after.leastPromised().Rank < promised.Rank:
		return DescribeLowering(will.Keyspace, promised.Name)
	case will.CopiesWorking+will.WitnessesWanted < was.CopiesWorking+was.WitnessesWanted &&
		(hasFixedCopies || will.LackingCopies != nil):
		return fmt.Sprintf("%s of %s would have %d working copies instead of %d",
			noun, will.Keyspace, will.CopiesWorking, was.CopiesWorking)
	case will.Violating.GetCount() > was.Violating.GetCount():
		return some(will.Violating.Count) + " would violate the constraint " + will.Violating.Details[0]
	}
	return ""
}

func (k *keyspaceVerdicts) leastPromised() allocator.Survival {
	least := allocator.Survival{Rank: math.MaxInt}
	for _, t := range k.totals {
		if v := scheduler.VerdictOf(t); v.Promised.Rank < least.Rank {
			least = v.Promised
		}
	}
	return least
}

// survivingLess returns the number of ranges that do not survive a loss.
func (k *keyspaceVerdicts) survivingLess(loss allocator.Survival) (n uint32) {
	for _, t := range k.totals {
		if int(t.SurvivesRank) < loss.Rank {
			n += t.Count
		}
	}
	return n
}
