package recovery

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// A gap is a span of keys whose range has no surviving replica. A replica that has missed the split of that range still
// has those keys as they were before the split. It may be their last copy, so the new range starts from it.

// Lagging is returned by Plan if a replica may have the last copy of some keys, but still belongs to a range that has a
// quorum. A plan must not change that replica.
type Lagging struct {
	Node  base.NodeID
	Range base.RangeID
}

func (e *Lagging) Error() string {
	return fmt.Sprintf("%s has not applied a split of %s, and may have the last copy of some keys: "+
		"start all survivors, so that it catches up, and make the plan again", e.Node, e.Range)
}

// outdated is a surviving replica whose span reaches into a gap.
type outdated struct {
	*clusterpb.Replica
	node base.NodeID
}

// fillGaps returns the steps that create a range in every gap. Such a range has the ID of the range that was lost
// there, if that is known. Otherwise it is made from template, which may be nil.
func (p *planner) fillGaps(
	taken tiles, lost []*candidate, template *metapb.RangeDescriptor,
) (steps []*clusterpb.Step, err error) {
	for {
		start, end, ok := taken.firstGap()
		if !ok {
			return steps, nil
		}
		var old *metapb.RangeDescriptor
		if i := slices.IndexFunc(lost, func(c *candidate) bool { return holdsKey(c.newest, start) }); i >= 0 {
			old = desc.Clone(lost[i].newest)
			old.Start, old.End = start, lowerEnd(old.End, end)
			lost = slices.Delete(slices.Clone(lost), i, i+1)
		} else if template != nil {
			old = p.invent(template, start, nextStart(lost, start, end))
		} else {
			return nil, fmt.Errorf("no survivor knows the range that held the keys from %q to %q: %s",
				start, end, restoreInstead)
		}
		create := p.createRange
		if old.Shard != nil {
			create = p.createShard
		}
		step, err := create(old)
		if err != nil {
			return nil, err
		}
		taken.add(step.Descriptor_)
		p.planned[replicaKey{step.NodeId, old.RangeId}] = step.Descriptor_
		steps = append(steps, step)
	}
}

// createRange returns the step that replaces a lost key-value range. The new range ends early if its source does.
func (p *planner) createRange(old *metapb.RangeDescriptor) (*clusterpb.Step, error) {
	sources := p.outdatedAt(old.KeyspaceId, old.Start)
	if len(sources) == 0 { // so no replica is in the way either
		next, err := desc.Recover(old, base.NodeID(p.surveys[0].NodeId), old.End)
		return &clusterpb.Step{NodeId: p.surveys[0].NodeId, Descriptor_: next}, err
	}
	source := slices.MaxFunc(sources, func(a, b outdated) int {
		order := cmp.Compare(a.Descriptor_.Generation, b.Descriptor_.Generation)
		if a.Descriptor_.RangeId == b.Descriptor_.RangeId {
			return cmp.Or(compareLogs(a.Replica, b.Replica), order)
		}
		return order
	})
	if err := p.checkSuperseded(source); err != nil {
		return nil, err
	}
	next, err := desc.Recover(old, source.node, lowerEnd(old.End, source.Descriptor_.End))
	return &clusterpb.Step{NodeId: uint64(source.node), Descriptor_: next, Source: source.Replica}, err
}

// createShard returns the step that replaces a lost shard. It chooses the node with the best ancestor, or else one
// with the storage of the group.
func (p *planner) createShard(old *metapb.RangeDescriptor) (*clusterpb.Step, error) {
	hosts := slices.SortedStableFunc(slices.Values(p.surveys), func(a, b *clusterpb.Survey) int {
		return compareBools(p.lacksStorage(a.NodeId, old), p.lacksStorage(b.NodeId, old))
	})
	var from *ancestor
	if desc.Partitioned(old) {
		from = p.bestAncestor(old, 0 /* any node */)
	}
	i := slices.IndexFunc(hosts, func(s *clusterpb.Survey) bool {
		if from != nil {
			return base.NodeID(s.NodeId) == from.node
		}
		return len(p.inTheWay(s, old)) == 0 || desc.Partitioned(old) && !p.lacksStorage(s.NodeId, old)
	})
	if i < 0 {
		return nil, fmt.Errorf("only witnesses of %s have survived, and they have no data: restore a backup",
			desc.ShardName(old))
	}
	next, err := desc.Recover(old, base.NodeID(hosts[i].NodeId), old.End)
	if err != nil {
		return nil, err
	}
	desc.AllowEmptySurvivor(next)
	step := &clusterpb.Step{NodeId: hosts[i].NodeId, Descriptor_: next, Ancestor: shardOf(from)}
	for _, r := range p.inTheWay(hosts[i], old) {
		if err := p.checkSuperseded(r); err != nil {
			return nil, err
		}
		step.Replaces = append(step.Replaces, r.Descriptor_.RangeId)
		p.planned[replicaKey{step.NodeId, r.Descriptor_.RangeId}] = nil
	}
	return step, nil
}

// outdatedAt returns the surviving replicas that have a key in a gap.
func (p *planner) outdatedAt(keyspace uint64, key []byte) (all []outdated) {
	for _, s := range p.surveys {
		for _, r := range s.Replicas {
			if r.Descriptor_.KeyspaceId == keyspace && holdsKey(r.Descriptor_, key) {
				all = append(all, outdated{r, base.NodeID(s.NodeId)})
			}
		}
	}
	return all
}

// inTheWay returns the replicas of a node that overlap d after the planned steps.
func (p *planner) inTheWay(s *clusterpb.Survey, d *metapb.RangeDescriptor) (all []outdated) {
	for _, r := range s.Replicas {
		held, isPlanned := p.planned[replicaKey{s.NodeId, r.Descriptor_.RangeId}]
		if !isPlanned {
			held = r.Descriptor_
		}
		if held != nil && desc.Overlap(held, d) {
			all = append(all, outdated{r, base.NodeID(s.NodeId)})
		}
	}
	return all
}

// checkSuperseded returns *Lagging if a replica will continue to follow the log of its range.
func (p *planner) checkSuperseded(r outdated) error {
	c := p.ranges[r.Descriptor_.RangeId]
	if c.hasQuorum && desc.ReplicaOn(c.newest, r.node) != nil {
		return &Lagging{r.node, base.RangeID(c.newest.RangeId)}
	}
	return nil
}

// nextStart returns the lowest start of a range within (start, end), or else end.
func nextStart(ranges []*candidate, start, end []byte) []byte {
	for _, c := range ranges {
		if bytes.Compare(c.newest.Start, start) > 0 {
			end = lowerEnd(end, c.newest.Start)
		}
	}
	return end
}

func holdsKey(d *metapb.RangeDescriptor, key []byte) bool {
	return bytes.Compare(d.Start, key) <= 0 && desc.EndAfter(d.End, key)
}

// lowerEnd returns the lower of two ends, of which an empty one is the end of the keyspace.
func lowerEnd(a, b []byte) []byte {
	if len(b) > 0 && desc.EndAfter(a, b) {
		return b
	}
	return a
}
