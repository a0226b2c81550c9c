package reshard

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
)

func TestTableAgreesWithList(t *testing.T) {
	const keys = 12
	random := rand.New(rand.NewPCG(1, 1))
	bound := func(i int) []byte {
		if i%keys == 0 {
			return nil
		}
		return []byte{byte(i)}
	}
	var table CopyTable
	var list []*metapb.ShardCopy
	for id := range uint32(5000) {
		start := random.IntN(keys)
		c := &metapb.ShardCopy{Shard: id, KeyspaceId: 100, Slot: table.FreeSlot()}
		c.Start, c.End = bound(start), bound(start+1+random.IntN(keys-start))
		var want []*metapb.ShardCopy
		for _, other := range list {
			if other.Slot == c.Slot || int(c.Slot) > len(list) {
				t.Fatalf("got slot %d, want the lowest one that is free in %v", c.Slot, list)
			}
			if contains(c, other.Start) || contains(other, c.Start) {
				want = append(want, other)
			}
		}
		table.Put(c)
		table.Put(c)
		got := table.Overlapping(c)
		slices.SortFunc(got, func(a, b *metapb.ShardCopy) int { return int(a.Shard) - int(b.Shard) })
		if !slices.Equal(got, want) {
			t.Fatalf("%v: got the overlaps %v, want %v", c, got, want)
		}
		for list = append(list, c); len(list) > random.IntN(keys); {
			i := random.IntN(len(list))
			table.Remove(list[i])
			list = slices.Delete(list, i, i+1)
		}
		if got := table.Keyspace(); (got == 100) != (len(list) > 0) {
			t.Fatalf("got keyspace %d with %d claims", got, len(list))
		}
	}
}
