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
	key     string
	finding *clusterpb.CheckFinding
	of      base.KeyspaceID // for a broken entry
}

const (
	partTiling   = clusterpb.CheckPart_CHECK_PART_TILING
	partIndex    = clusterpb.CheckPart_CHECK_PART_INDEX
	partReplicas = clusterpb.CheckPart_CHECK_PART_REPLICAS
)

// Next steps. None is automatic, because the cause must be found first.
const (
	nextIndex  = "the range's leader should have published its descriptor: look for \"cannot reconcile range\" in the log of its node, and restart the node. Requests still find the range"
	nextAhead  = "preserve all stores and report the problem: a range is older than its published descriptor"
	nextTiling = "preserve all stores and report the problem with the output of cairn range ls and cairn status --ranges. Reads and writes of these keys may be wrong"
	nextGone   = "the entry only delays requests, and disappears when the range that contains its end key publishes its descriptor again: restart the node that leads this range, and report the problem"

	nextUnknown = "cairn recover can lose the record of a new keyspace. After a recovery, delete the rest with " +
		"cairn keyspace drop %[1]s --yes-delete-all-of %[1]s. Otherwise, report the problem"
)

func (c *checker) problems(snap *snapshot) []problem {
	var out []problem
	for _, p := range snap.badEntries {
		if name := snap.name(p.of); c.only == "" || c.only == name {
			p.finding.Keyspace = name
			out = append(out, p)
		}
	}
	for _, s := range snap.spaces {
		indexed, own := snap.descriptors(s.id)
		if _, ok := route.IndexKeyspace(s.id); ok {
			out = append(out, checkTiling(s, "in the index", indexed)...)
			out = append(out, snap.compareWithRanges(s)...)
		}
		out = append(out, checkTiling(s, "according to the ranges", own)...)
	}
	if c.only == "" {
		for ks, es := range snap.entries {
			if !snap.known[ks] {
				out = append(out, problem{key: fmt.Sprint("unknown ", uint64(ks)), finding: &clusterpb.CheckFinding{
					Part:     partIndex,
					Keyspace: ks.String(),
					What:     fmt.Sprintf("the index lists %d ranges of an unknown keyspace", len(es)),
					Here:     desc.Format(es[0]),
					There:    "no keyspace record",
					Next:     fmt.Sprintf(nextUnknown, ks),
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
	for _, d := range snap.own {
		if base.KeyspaceID(d.KeyspaceId) == ks {
			own = append(own, d)
		}
	}
	for _, u := range snap.unseen {
		if base.KeyspaceID(u.last.KeyspaceId) == ks {
			own = append(own, u.last)
		}
	}
	for _, ds := range [][]*metapb.RangeDescriptor{indexed, own} {
		slices.SortFunc(ds, func(a, b *metapb.RangeDescriptor) int {
			return cmp.Or(bytes.Compare(a.Start, b.Start), cmp.Compare(a.RangeId, b.RangeId))
		})
	}
	return indexed, own
}

// checkTiling reports where descriptors, sorted by start key, do not cover the keyspace exactly once.
func checkTiling(s space, whose string, ds []*metapb.RangeDescriptor) (out []problem) {
	wrong := func(id uint64, here, there, what string, args ...any) {
		out = append(out, problem{key: whose + what + here + there, finding: &clusterpb.CheckFinding{
			Part:     partTiling,
			Keyspace: s.name,
			RangeId:  id,
			What:     fmt.Sprintf(what, args...),
			Here:     here,
			There:    there,
			Next:     nextTiling,
		}})
	}
	if len(ds) == 0 {
		wrong(0, "no range", "-", "%s, no range contains any key", whose)
		return out
	}
	if first := ds[0]; len(first.Start) > 0 {
		wrong(first.RangeId, desc.Format(first), "-", "%s, no range contains the keys before %q", whose, first.Start)
	}
	last := ds[0] // the one with the highest end so far
	for _, d := range ds[1:] {
		switch {
		case desc.Overlap(last, d):
			wrong(d.RangeId, desc.Format(last), desc.Format(d), "%s, two ranges contain the keys from %q",
				whose, d.Start)
		case !bytes.Equal(last.End, d.Start):
			wrong(d.RangeId, desc.Format(last), desc.Format(d), "%s, no range contains the keys from %q to %q",
				whose, last.End, d.Start)
		}
		if len(last.End) > 0 && (len(d.End) == 0 || bytes.Compare(d.End, last.End) > 0) {
			last = d
		}
	}
	if len(last.End) > 0 {
		wrong(last.RangeId, desc.Format(last), "-", "%s, no range contains the keys from %q to the end",
			whose, last.End)
	}
	return out
}

// compareWithRanges compares the index entries with the ranges.
func (snap *snapshot) compareWithRanges(s space) (out []problem) {
	wrong := func(id uint64, kind string, here, there *metapb.RangeDescriptor, what, next string) {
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
		// The range may continue to change. The problem persists if the entry does not change.
		out = append(out, problem{key: fmt.Sprint("index ", id, " ", kind, " ", here.GetGeneration()), finding: f})
	}
	listed := map[base.RangeID]bool{}
	for _, e := range snap.entries[s.id] {
		id := base.RangeID(e.RangeId)
		listed[id] = true
		own, holder := snap.own[id], snap.missing[id]
		switch {
		case holder != nil:
			wrong(e.RangeId, "gone", e, holder,
				fmt.Sprintf("the index lists a range that no longer exists: %s contains its keys",
					base.RangeID(holder.RangeId)), nextGone)
		case own == nil: // did not respond
		case e.Generation > own.Generation:
			wrong(e.RangeId, "ahead", e, own, "the index is ahead of the range", nextAhead)
		case e.Generation < own.Generation:
			wrong(e.RangeId, "behind", e, own, "the index is behind the range", nextIndex)
		case !desc.Equal(e, own):
			wrong(e.RangeId, "differs", e, own,
				"the index and the range have different descriptors with the same generation", nextAhead)
		}
	}
	for id, own := range snap.own {
		if base.KeyspaceID(own.KeyspaceId) == s.id && !listed[id] {
			wrong(own.RangeId, "unlisted", nil, own, "the index does not list this range", nextIndex)
		}
	}
	return out
}

func brokenEntry(in base.KeyspaceID, key []byte, err error) problem {
	here := "invalid index key"
	if err != nil {
		here = err.Error()
	}
	return problem{of: in, key: "broken " + string(key), finding: &clusterpb.CheckFinding{Part: partIndex,
		What: fmt.Sprintf("cannot decode the index entry %q", key), Here: here, There: "-", Next: nextTiling}}
}

func misplacedEntry(ks base.KeyspaceID, end []byte, d *metapb.RangeDescriptor) problem {
	return problem{
		of:  ks,
		key: fmt.Sprintf("misplaced %d %q", ks, end),
		finding: &clusterpb.CheckFinding{
			Part:    partIndex,
			RangeId: d.RangeId,
			What:    fmt.Sprintf("the index lists a range under the end key %q, which is not the range's end", end),
			Here:    desc.Format(d),
			There:   "-",
			Next:    nextTiling,
		},
	}
}
