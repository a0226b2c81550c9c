package reshard

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/leadership"
)

// KeptCopy is a whole copy of an earlier shard that a storage has set aside.
type KeptCopy struct {
	Name string
	*kvpb.KeptCopy
}

// SalvagedSpan is the part of a KeptCopy that goes into a new copy.
type SalvagedSpan struct {
	From       KeptCopy
	Start, End []byte // an empty End is no limit
}

// PlanSalvage chooses the data from which a node creates a copy of the shard d, which is being recovered. For each key,
// that is the newest kept copy of an earlier shard of the same group. The spans are in key order. There are none if no
// such copy exists.
//
// If one kept copy has all keys, the new copy takes its position, like a copy that lags. Any other result is a state
// that the shard never had. It gets a position below all real ones, which differs between nodes, so that the other
// copies replace their data if it leads.
func PlanSalvage(
	d *metapb.RangeDescriptor, node base.NodeID, kept []KeptCopy,
) (spans []SalvagedSpan, at leadership.Position) {
	kept = slices.DeleteFunc(slices.Clone(kept), func(k KeptCopy) bool {
		c := k.GetClaim()
		return c.GetKeyspaceId() != d.KeyspaceId || c.Generation >= d.Generation || k.Position.GetOffset() == 0
	})
	slices.SortFunc(kept, func(a, b KeptCopy) int { // the newest first
		return cmp.Or(leadership.PositionOf(b.Position).Compare(leadership.PositionOf(a.Position)),
			cmp.Compare(b.Claim.Generation, a.Claim.Generation), cmp.Compare(a.Name, b.Name))
	})
	starts := boundariesIn(d, kept)
	for i, start := range starts {
		end := d.End
		if i+1 < len(starts) {
			end = starts[i+1]
		}
		best := slices.IndexFunc(kept, func(k KeptCopy) bool { return contains(k.Claim, start) })
		switch last := len(spans) - 1; {
		case best < 0:
		case last >= 0 && spans[last].From.Name == kept[best].Name:
			spans[last].End = end
		default:
			spans = append(spans, SalvagedSpan{kept[best], start, end})
		}
	}
	if len(spans) == 1 && bytes.Equal(spans[0].Start, d.Start) && bytes.Equal(spans[0].End, d.End) {
		return spans, leadership.PositionOf(spans[0].From.Position)
	}
	return spans, leadership.Position{Offset: uint64(node)}
}

// boundariesIn returns the start of d, and all keys within d at which a kept copy starts or ends, in order.
func boundariesIn(d *metapb.RangeDescriptor, kept []KeptCopy) [][]byte {
	all := [][]byte{d.Start}
	for _, k := range kept {
		for _, key := range [][]byte{k.Claim.Start, k.Claim.End} {
			if bytes.Compare(key, d.Start) > 0 && desc.EndAfter(d.End, key) {
				all = append(all, key)
			}
		}
	}
	slices.SortFunc(all, bytes.Compare)
	return slices.CompactFunc(all, bytes.Equal)
}
