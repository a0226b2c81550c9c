package sim

import (
	"bytes"
	"slices"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// tiling checks that the committed descriptors always cover each keyspace without gaps or overlaps, and that no node
// has overlapping replicas.
type tiling struct {
	world     *world
	committed map[base.RangeID]*metapb.RangeDescriptor // newest descriptor applied by any node
}

func newTiling(w *world) *tiling {
	t := &tiling{world: w, committed: make(map[base.RangeID]*metapb.RangeDescriptor)}
	for _, r := range w.ranges {
		t.committed[r.id] = r.initial
	}
	return t
}

// checkNode checks the descriptors of a node after it has applied entries.
func (t *tiling) checkNode(p *process) {
	var local []*metapb.RangeDescriptor
	spansChanged := false
	for _, id := range p.store.Ranges() {
		v := p.store.View(id)
		if v == nil {
			continue
		}
		local = append(local, v.Descriptor)
		if t.world.merged[id] {
			continue // the node has not applied the merge yet
		}
		if old := t.committed[id]; old == nil || v.Descriptor.Generation > old.Generation {
			t.committed[id] = v.Descriptor
			if old != nil {
				t.world.rules.checkReplicaChange(old, v.Descriptor)
			}
			spansChanged = spansChanged || old == nil || !desc.SameSpan(old, v.Descriptor)
		}
	}
	t.removeSubsumed(p)
	sortDescriptors(local)
	for i := 1; i < len(local); i++ {
		if desc.Overlap(local[i-1], local[i]) {
			t.world.violate("ranges cover each keyspace once", "%s has overlapping replicas: %s and %s",
				p.node.id, desc.Format(local[i-1]), desc.Format(local[i]))
		}
	}
	if spansChanged {
		t.check()
	}
}

// removeSubsumed removes ranges that a replica of this node has subsumed.
func (t *tiling) removeSubsumed(p *process) {
	for _, id := range p.store.Ranges() {
		v := p.store.View(id)
		if v == nil || v.Descriptor.Absorbing == 0 {
			continue
		}
		right := t.committed[base.RangeID(v.Descriptor.Absorbing)]
		if right == nil || right.Generation >= v.Descriptor.Generation {
			continue
		}
		if desc.MergeOutcome(right, v.Descriptor) != desc.Merged {
			t.world.violate("ranges cover each keyspace once", "%s has subsumed %s, which was not frozen for it",
				desc.Format(v.Descriptor), desc.Format(right))
		}
		delete(t.committed, base.RangeID(right.RangeId))
		t.world.recordSubsumed(base.RangeID(right.RangeId), v.Descriptor, right.Start)
	}
}

// check checks the committed descriptors.
func (t *tiling) check() {
	t.world.count("range coverage checks")
	var all []*metapb.RangeDescriptor
	for _, id := range sortedKeys(t.committed) {
		all = append(all, t.committed[id])
	}
	sortDescriptors(all)
	for i, d := range all {
		if i == 0 || all[i-1].KeyspaceId != d.KeyspaceId {
			if len(d.Start) > 0 || i > 0 && len(all[i-1].End) > 0 {
				t.world.violate("ranges cover each keyspace once", "gap at the start or end of a keyspace, near %s",
					desc.Format(d))
			}
			continue
		}
		if last := all[i-1]; !bytes.Equal(last.End, d.Start) || len(d.Start) == 0 {
			t.world.violate("ranges cover each keyspace once", "gap or overlap between %s and %s",
				desc.Format(last), desc.Format(d))
		}
	}
	if len(all) > 0 && len(all[len(all)-1].End) > 0 {
		t.world.violate("ranges cover each keyspace once", "gap after %s", desc.Format(all[len(all)-1]))
	}
}

func sortDescriptors(ds []*metapb.RangeDescriptor) {
	slices.SortFunc(ds, func(a, b *metapb.RangeDescriptor) int {
		if a.KeyspaceId != b.KeyspaceId {
			return int(int64(a.KeyspaceId) - int64(b.KeyspaceId))
		}
		return bytes.Compare(a.Start, b.Start)
	})
}
