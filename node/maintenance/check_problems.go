package maintenance

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// problem is an inconsistency in a snapshot. It is reported if all snapshots have a problem with the same key.
type problem struct {
	key      string
	finding  *clusterpb.CheckFinding
	keyspace base.KeyspaceID // set only for a broken or misplaced index entry
}

const (
	partTiling   = clusterpb.CheckPart_CHECK_PART_TILING
	partIndex    = clusterpb.CheckPart_CHECK_PART_INDEX
	partReplicas = clusterpb.CheckPart_CHECK_PART_REPLICAS
)

// These texts tell the operator what to do about a finding. Cairn repairs nothing automatically, because the cause must
// be found first.
const (
	adviceIndex = "the range's leader should have published its descriptor: look for \"cannot reconcile range\" " +
		"in the log of its node, and restart the node. Requests still find the range"
	adviceStaleDescriptor = "preserve all stores and report the problem: a range is older than its published descriptor"
	adviceTiling          = "preserve all stores and report the problem with the output of cairn range ls and " +
		"cairn status --ranges. Reads and writes of these keys may be wrong"
	adviceGone = "the entry only delays requests, and disappears when the range that contains its end key " +
		"publishes its descriptor again: restart the node that leads this range, and report the problem"

	adviceUnknown = "cairn recover can lose the record of a new keyspace. After a recovery, delete the rest with " +
		"cairn keyspace drop %[1]s --yes-delete-all-of %[1]s. Otherwise, report the problem"
)

func (c *checker) problems(snap *snapshot) []problem {
	var out []problem
	for _, p := range snap.badEntries {
		if name := snap.name(p.keyspace); c.onlyKeyspace == "" || c.onlyKeyspace == name {
			p.finding.Keyspace = name
			out = append(out, p)
		}
	}
	for _, s := range snap.keyspaces {
		indexed, own := snap.descriptors(s.id)
		if _, ok := route.IndexKeyspace(s.id); ok {
			out = append(out, checkTiling(s, "in the index", indexed)...)
			out = append(out, snap.compareWithRanges(s)...)
		}
		out = append(out, checkTiling(s, "according to the ranges", own)...)
	}
	if c.onlyKeyspace == "" {
		for ks, es := range snap.entries {
			if !snap.known[ks] {
				out = append(out, problem{key: fmt.Sprint("unknown ", uint64(ks)), finding: &clusterpb.CheckFinding{
					Part:     partIndex,
					Keyspace: ks.String(),
					What:     fmt.Sprintf("the index lists %d ranges of an unknown keyspace", len(es)),
					Here:     desc.Format(es[0]),
					There:    "no keyspace record",
					Next:     fmt.Sprintf(adviceUnknown, ks),
				}})
			}
		}
	}
	return out
}

// descriptors returns a keyspace's descriptors from the index, and from the ranges. Ranges that do not respond are
// reported elsewhere; here their last known descriptor is used.
func (snap *snapshot) descriptors(ks base.KeyspaceID) (indexed, own []*metapb.RangeDescriptor) {
	indexed = slices.Clone(snap.entries[ks])
	for _, d := range snap.fromRanges {
		if base.KeyspaceID(d.KeyspaceId) == ks {
			own = append(own, d)
		}
	}
	for _, u := range snap.unavailable {
		if base.KeyspaceID(u.lastKnown.KeyspaceId) == ks {
			own = append(own, u.lastKnown)
		}
	}
	for _, ds := range [][]*metapb.RangeDescriptor{indexed, own} {
		slices.SortFunc(ds, func(a, b *metapb.RangeDescriptor) int {
			return cmp.Or(bytes.Compare(a.Start, b.Start), cmp.Compare(a.RangeId, b.RangeId))
		})
	}
	return indexed, own
}

// checkTiling reports where descriptors, sorted by start key, do not cover the keyspace exactly once. source starts the
// text of each finding, for example "in the index".
func checkTiling(s namedKeyspace, source string, ds []*metapb.RangeDescriptor) (out []problem) {
	report := func(id uint64, here, there, what string, args ...any) {
		out = append(out, problem{key: source + what + here + there, finding: &clusterpb.CheckFinding{
			Part:     partTiling,
			Keyspace: s.name,
			RangeId:  id,
			What:     fmt.Sprintf(what, args...),
			Here:     here,
			There:    there,
			Next:     adviceTiling,
		}})
	}
	if len(ds) == 0 {
		report(0 /* id */, "no range", "-", "%s, no range contains any key", source)
		return out
	}
	if first := ds[0]; len(first.Start) > 0 {
		report(first.RangeId, desc.Format(first), "-", "%s, no range contains the keys before %q", source, first.Start)
	}
	last := ds[0] // the range with the highest end so far
	for _, d := range ds[1:] {
		switch {
		case desc.Overlap(last, d):
			report(d.RangeId, desc.Format(last), desc.Format(d), "%s, two ranges contain the keys from %q",
				source, d.Start)
		case !bytes.Equal(last.End, d.Start):
			report(d.RangeId, desc.Format(last), desc.Format(d), "%s, no range contains the keys from %q to %q",
				source, last.End, d.Start)
		}
		if len(last.End) > 0 && (len(d.End) == 0 || bytes.Compare(d.End, last.End) > 0) {
			last = d
		}
	}
	if len(last.End) > 0 {
		report(last.RangeId, desc.Format(last), "-", "%s, no range contains the keys from %q to the end",
			source, last.End)
	}
	return out
}

// compareWithRanges compares the index entries with the ranges.
func (snap *snapshot) compareWithRanges(s namedKeyspace) (out []problem) {
	report := func(id uint64, kind string, here, there *metapb.RangeDescriptor, what, next string) {
		f := &clusterpb.CheckFinding{
			Part:     partIndex,
			Keyspace: s.name,
			RangeId:  id,
			What:     what,
			Next:     next,
			Here:     "nothing",
			There:    "nothing",
		}
		if here != nil {
			f.Here = "index: " + desc.Format(here)
		}
		if there != nil {
			f.There = "range: " + desc.Format(there)
		}
		// The key contains only the generation of the index entry. So the problem counts as persistent while the entry
		// stays the same, even if the range continues to change.
		out = append(out, problem{key: fmt.Sprint("index ", id, " ", kind, " ", here.GetGeneration()), finding: f})
	}
	listed := map[base.RangeID]bool{}
	for _, e := range snap.entries[s.id] {
		id := base.RangeID(e.RangeId)
		listed[id] = true
		own, holder := snap.fromRanges[id], snap.missing[id]
		switch {
		case holder != nil:
			report(e.RangeId, "gone", e, holder,
				fmt.Sprintf("the index lists a range that no longer exists: %s contains its keys",
					base.RangeID(holder.RangeId)), adviceGone)
		case own == nil: // did not respond
		case e.Generation > own.Generation:
			report(e.RangeId, "ahead", e, own, "the index is ahead of the range", adviceStaleDescriptor)
		case e.Generation < own.Generation:
			report(e.RangeId, "behind", e, own, "the index is behind the range", adviceIndex)
		case !desc.Equal(e, own):
			report(e.RangeId, "differs", e, own,
				"the index and the range have different descriptors with the same generation", adviceStaleDescriptor)
		}
	}
	for id, own := range snap.fromRanges {
		if base.KeyspaceID(own.KeyspaceId) == s.id && !listed[id] {
			report(own.RangeId, "unlisted", nil, own, "the index does not list this range", adviceIndex)
		}
	}
	return out
}

func brokenEntry(in base.KeyspaceID, key []byte, err error) problem {
	here := "invalid index key"
	if err != nil {
		here = err.Error()
	}
	return problem{keyspace: in, key: "broken " + string(key), finding: &clusterpb.CheckFinding{Part: partIndex,
		What: fmt.Sprintf("cannot decode the index entry %q", key), Here: here, There: "-", Next: adviceTiling}}
}

func misplacedEntry(ks base.KeyspaceID, end []byte, d *metapb.RangeDescriptor) problem {
	return problem{
		keyspace: ks,
		key:      fmt.Sprintf("misplaced %d %q", ks, end),
		finding: &clusterpb.CheckFinding{
			Part:    partIndex,
			RangeId: d.RangeId,
			What:    fmt.Sprintf("the index lists a range under the end key %q, which is not the range's end", end),
			Here:    desc.Format(d),
			There:   "-",
			Next:    adviceTiling,
		},
	}
}
