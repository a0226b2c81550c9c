// Package recovery plans how to restore the quorum of ranges that have lost it permanently.
//
// A plan is made from surveys, which list the contents of each surviving store. For each range without a quorum, the
// plan picks the surviving replica with the most up-to-date log, as a Raft election would. That log holds every
// committed entry that any survivor holds. The replica becomes the only voter (desc.Recover). The range's other
// survivors are then removed like any replica that the range no longer lists, and the allocator adds new replicas. For
// a shard, the plan compares the copies of the data instead of the logs.
//
// Survivors may have seen different splits and merges. Where two ranges claim the same keys, the higher generation
// wins, as it does in the index. Keys that no such range holds come from the newest replica that has missed their
// split, and otherwise go to an empty range (gaps.go). So the ranges tile each keyspace exactly once afterwards.
package recovery

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Unsurveyed is returned by Plan if nodes are neither surveyed nor lost. One of them may hold newer data.
type Unsurveyed struct{ Nodes []base.NodeID }

func (e *Unsurveyed) Error() string {
	names := make([]string, len(e.Nodes))
	for i, n := range e.Nodes {
		names[i] = n.String()
	}
	return strings.Join(names, ", ") + " not surveyed, and not declared lost"
}

// Plan returns the steps that give every range a quorum again, ordered by keyspace and key: root, meta and sys come
// first. lost are the nodes whose stores are gone for good.
//
// Where several replicas are equally good the lowest node ID wins, so that two plans from the same survivors never
// continue a range on different nodes.
func Plan(surveys []*clusterpb.Survey, lost []base.NodeID) (*clusterpb.Plan, error) {
	surveys = slices.SortedFunc(slices.Values(surveys), func(a, b *clusterpb.Survey) int {
		return cmp.Compare(a.NodeId, b.NodeId)
	})
	p := &planner{
		surveys: surveys,
		lost:    slices.Sorted(slices.Values(lost)),
		ranges:  map[uint64]*candidate{},
		planned: map[replicaKey]*metapb.RangeDescriptor{},
	}
	if err := p.collect(); err != nil {
		return nil, err
	}
	if err := p.checkSystem(); err != nil {
		return nil, err
	}
	p.addSiblings()
	plan := &clusterpb.Plan{ClusterId: surveys[0].ClusterId}
	for _, n := range lost {
		plan.LostNodes = append(plan.LostNodes, uint64(n))
	}
	keyspaces := map[uint64][]*candidate{}
	for _, c := range p.ranges {
		keyspaces[c.newest.KeyspaceId] = append(keyspaces[c.newest.KeyspaceId], c)
	}
	for _, rec := range p.activeKeyspaces() {
		known := keyspaces[rec.KeyspaceId]
		keyspaces[rec.KeyspaceId] = append(known, p.missingInitialRanges(rec, known)...)
	}
	for _, ks := range slices.Sorted(maps.Keys(keyspaces)) {
		steps, err := p.planKeyspace(keyspaces[ks])
		if err != nil {
			return nil, fmt.Errorf("keyspace %s: %w", base.KeyspaceID(ks), err)
		}
		for _, s := range steps {
			s.Keyspace = p.keyspaceName(ks)
		}
		plan.Steps = append(plan.Steps, steps...)
	}
	return plan, nil
}

type planner struct {
	surveys []*clusterpb.Survey
	lost    []base.NodeID
	ranges  map[uint64]*candidate
	// planned has the descriptors of replicas after the steps so far. It has nil for a replica that a step deletes.
	planned map[replicaKey]*metapb.RangeDescriptor
}

type replicaKey struct{ node, rangeID uint64 }

// candidate is what is known of one range.
type candidate struct {
	newest    *metapb.RangeDescriptor // the highest generation in any replica or in the index
	latest    *clusterpb.Replica      // the replica with the most up-to-date log; nil if none survived
	best      *clusterpb.Replica      // the replica to continue with: latest, unless chooseCopy finds a better one
	node      base.NodeID             // the node of best
	survivors uint64                  // the number of surviving replicas
	observers uint64                  // among the survivors
	copies    []survivor              // of a shard, in the order of their nodes
	unfreezes bool                    // a survivor is about to give up a merge
	inDoubt   bool                    // no survivor has seen the end of the shard's restore or upgrade
	hasQuorum bool
}

// generation returns the generation of the descriptor with which the range continues.
func (c *candidate) generation() uint64 {
	if c.hasQuorum || c.newest.Shard != nil {
		return c.newest.Generation
	}
	return c.best.Descriptor_.Generation
}

// mayLoseQuorum reports whether an unapplied membership change in the log may make the range depend on a lost node.
// This can happen only if the survivors are a bare majority. A range with more survivors must not be recovered, because
// the others could still form a quorum beside the recovered replica.
func (c *candidate) mayLoseQuorum() bool {
	voters := uint64(0)
	for _, r := range c.newest.Replicas {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			voters++
		}
	}
	return c.best.GetChanging() && 2*(c.survivors-c.observers) < voters+2
}

// collect merges the surveys, and checks that none is missing.
func (p *planner) collect() error {
	if len(p.surveys) == 0 {
		return errors.New("no store was surveyed")
	}
	members, left := map[base.NodeID]bool{}, map[base.NodeID]bool{}
	for i, s := range p.surveys {
		node := base.NodeID(s.NodeId)
		switch {
		case s.ClusterId != p.surveys[0].ClusterId:
			return fmt.Errorf("%s belongs to cluster %x, %s to cluster %x",
				node, s.ClusterId, base.NodeID(p.surveys[0].NodeId), p.surveys[0].ClusterId)
		case slices.Contains(p.lost, node):
			return fmt.Errorf("%s was declared lost, but its store is there", node)
		case slices.ContainsFunc(p.surveys[:i], func(o *clusterpb.Survey) bool { return o.NodeId == s.NodeId }):
			return fmt.Errorf("%s was surveyed twice", node)
		}
		for _, r := range s.Replicas {
			p.add(r.Descriptor_).addSurvivor(node, r)
		}
		for _, d := range s.Indexed {
			p.add(d)
		}
		for _, n := range s.Nodes {
			if n.State == metapb.NodeState_NODE_STATE_LEFT || n.State == metapb.NodeState_NODE_STATE_REPLACED {
				left[base.NodeID(n.NodeId)] = true
			}
			members[base.NodeID(n.NodeId)] = true
		}
	}
	for _, c := range p.ranges {
		for _, r := range c.newest.Replicas {
			members[base.NodeID(r.NodeId)] = true
		}
	}
	maps.DeleteFunc(members, func(n base.NodeID, _ bool) bool {
		return left[n] || p.surveyed(n) || slices.Contains(p.lost, n)
	})
	if len(members) > 0 {
		return &Unsurveyed{slices.Sorted(maps.Keys(members))}
	}
	return nil
}

// checkSystem refuses a plan if no survivor has a replica of root, or none has a replica of sys. All ranges are found
// through root. sys lists the keyspaces, so with an empty sys every node would assume that all keyspaces were dropped,
// and delete them.
func (p *planner) checkSystem() error {
	for _, id := range []base.RangeID{base.RangeRoot, base.RangeSys} {
		if c := p.ranges[uint64(id)]; c == nil || c.best == nil {
			return fmt.Errorf("no replica of %s survived, and the cluster cannot continue without it: %s",
				systemName(id), restoreInstead)
		}
	}
	return nil
}

func systemName(id base.RangeID) string {
	if id == base.RangeRoot {
		return base.KeyspaceRoot.String()
	}
	return base.KeyspaceSys.String()
}

const restoreInstead = "restore a snapshot, " +
	"or save what the survivors hold (cairn snapshot save --local) and restore that"

func (p *planner) surveyed(node base.NodeID) bool {
	return slices.ContainsFunc(p.surveys, func(s *clusterpb.Survey) bool { return base.NodeID(s.NodeId) == node })
}

func (p *planner) add(d *metapb.RangeDescriptor) *candidate {
	c := p.ranges[d.RangeId]
	if c == nil {
		c = &candidate{newest: d}
		p.ranges[d.RangeId] = c
	} else if d.Generation > c.newest.Generation {
		c.newest = d
	}
	return c
}

func (c *candidate) addSurvivor(node base.NodeID, r *clusterpb.Replica) {
	c.survivors++
	c.unfreezes = c.unfreezes || r.Unfreezes
	if desc.ReplicaOn(r.Descriptor_, node).GetKind() == desc.Observer {
		c.observers++
	}
	if r.Descriptor_.Shard != nil {
		s := survivor{Candidate: &clusterpb.Candidate{NodeId: uint64(node), Copy: r.Copy}, replica: r}
		c.copies = append(c.copies, s)
	}
	if c.latest == nil || compareLogs(r, c.latest) > 0 {
		c.latest, c.best, c.node = r, r, node
	}
}

func compareLogs(a, b *clusterpb.Replica) int {
	return cmp.Or(cmp.Compare(a.LastTerm, b.LastTerm), cmp.Compare(a.LastIndex, b.LastIndex),
		cmp.Compare(a.AppliedIndex, b.AppliedIndex))
}

// activeKeyspaces returns the keyspaces that exist according to the best replica of sys.
func (p *planner) activeKeyspaces() (all []*metapb.KeyspaceRecord) {
	for _, s := range p.surveys {
		if base.NodeID(s.NodeId) != p.ranges[uint64(base.RangeSys)].node {
			continue
		}
		for _, k := range s.Keyspaces {
			if k.State == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE && k.First != nil {
				all = append(all, k)
			}
		}
	}
	return all
}

// keyspaceName returns the name of a keyspace, as far as a survivor knows it.
func (p *planner) keyspaceName(ks uint64) string {
	for _, s := range p.surveys {
		for _, k := range s.Keyspaces {
			if k.KeyspaceId == ks {
				return k.Name
			}
		}
	}
	return base.KeyspaceID(ks).String()
}

// hasState reports whether a survivor has a record of the keyspace in the given state.
func (p *planner) hasState(ks uint64, state metapb.KeyspaceState) bool {
	return slices.ContainsFunc(p.surveys, func(s *clusterpb.Survey) bool {
		return slices.ContainsFunc(s.Keyspaces, func(k *metapb.KeyspaceRecord) bool {
			return k.KeyspaceId == ks && k.State == state
		})
	})
}

// planKeyspace plans the ranges of one keyspace.
func (p *planner) planKeyspace(ranges []*candidate) ([]*clusterpb.Step, error) {
	template := p.inventedTemplate(ranges)
	if desc.Partitioned(ranges[0].newest) {
		ranges = p.liveShards(ranges)
	}
	slices.SortFunc(ranges, func(a, b *candidate) int {
		return cmp.Or(cmp.Compare(b.newest.Generation, a.newest.Generation),
			cmp.Compare(a.newest.RangeId, b.newest.RangeId))
	})
	var surviving, lost []*candidate // with and without a surviving replica
	broken := 0
	for _, c := range ranges {
		c.hasQuorum = desc.HasQuorum(c.newest, p.surveyed) && (len(p.lost) == 0 || !c.mayLoseQuorum())
		if !c.hasQuorum {
			broken++
			if c.newest.Shard != nil {
				c.finishReplacement()
				c.chooseCopy()
				p.preferAncestor(c)
			}
		}
		switch {
		case c.best != nil:
			surviving = append(surviving, c)
		case !c.hasQuorum: // else it is an outdated entry of the index
			lost = append(lost, c)
		}
	}
	if broken == 0 && template == nil {
		return nil, nil
	}
	for _, c := range surviving {
		p.followMerge(c)
	}
	// Process the highest generation first, because the newer of two overlapping ranges keeps the keys. The older range
	// may have been merged into the newer one, and only seem to have a quorum.
	slices.SortStableFunc(surviving, func(a, b *candidate) int { return cmp.Compare(b.generation(), a.generation()) })
	var taken tiles
	var steps []*clusterpb.Step
	for _, c := range surviving {
		if c.hasQuorum {
			taken.add(c.newest)
			continue
		}
		old := c.best.Descriptor_
		if old.Shard != nil { // its span never changes, and another survivor may know later settings and leaders
			old = c.newest
		}
		end, ok := taken.uncoveredPrefix(old.Start, old.End)
		if !ok {
			continue // merged into a newer range, which holds its first key
		}
		next, err := desc.Recover(old, c.node, end)
		if err != nil {
			return nil, err
		}
		if held := c.best.Copy; held != nil && !held.Whole {
			desc.AllowEmptySurvivor(next)
		}
		step := &clusterpb.Step{NodeId: uint64(c.node), Descriptor_: next, Source: c.best, Survivors: c.survivors}
		step.LastTerm, step.LastIndex, step.InDoubt = c.latest.LastTerm, c.latest.LastIndex, c.inDoubt
		c.describeCopies(step)
		if desc.Partitioned(next) && !c.best.Copy.GetWhole() {
			step.Ancestor = shardOf(p.bestAncestor(next, c.node))
		}
		if !bytes.Equal(end, old.End) {
			step.Cut = end
		}
		taken.add(next)
		steps = append(steps, step)
		p.planned[replicaKey{step.NodeId, next.RangeId}] = next
	}
	var err error
	if !p.hasState(ranges[0].newest.KeyspaceId, metapb.KeyspaceState_KEYSPACE_STATE_DROPPING) {
		var added []*clusterpb.Step
		added, err = p.fillGaps(taken, lost, template)
		steps = append(steps, added...)
	}
	slices.SortFunc(steps, func(a, b *clusterpb.Step) int {
		return bytes.Compare(a.Descriptor_.Start, b.Descriptor_.Start)
	})
	markMerges(steps, p.ranges)
	return steps, err
}
