package checkers

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/historypb"
)

// Placement checks what the range index (the meta ranges) and the nodes report about ranges:
//   - A generation of a range has one span and one set of replicas.
//   - The generation of a range in the index never decreases.
//   - A replica id belongs to one node, and is below the next replica id.
//   - The range that a node reports for a key contains the key, and belongs to the same keyspace.
//   - A node that serves a linearizable read as the leader has a replica, and knows a descriptor at least as new as
//     that in the index.
//   - After the faults have healed, the ranges cover each keyspace exactly once, and every replica that the index
//     lists serves reads.
func Placement() linearizability.Checker {
	return linearizability.Checker{
		Name: "placement",
		Check: func(h *linearizability.History) []linearizability.Violation {
			p := &placementFacts{
				findings: findings{checker: "placement"}, indexed: map[uint64]*monotonicValue[struct{}]{},
				byGeneration: map[descriptorName]seenRange{}, replicaNodes: map[replicaName]seenReplica{},
			}
			for _, op := range answered(h) {
				switch resp := op.Response.(type) {
				case *clusterpb.ListRangesResponse:
					p.addRanges(op, resp)
				case *historypb.AskResponse:
					p.addAnswer(op, op.Request.(*historypb.AskRequest), resp)
				}
			}
			return p.found
		},
	}
}

type placementFacts struct {
	findings
	indexed      map[uint64]*monotonicValue[struct{}] // generations, by range
	byGeneration map[descriptorName]seenRange
	replicaNodes map[replicaName]seenReplica
}

type (
	descriptorName struct{ id, generation uint64 }
	replicaName    struct{ id, replica uint64 }
	seenRange      struct {
		desc *metapb.RangeDescriptor
		op   *linearizability.Op
	}
	seenReplica struct {
		node uint64
		op   *linearizability.Op
	}
)

func (p *placementFacts) addRanges(op *linearizability.Op, resp *clusterpb.ListRangesResponse) {
	// A range that has subsumed its neighbor is in the index twice until the old entry is deleted.
	newest := map[uint64]uint64{}
	for _, r := range resp.Ranges {
		d := r.Descriptor_
		p.addDescriptor(op, d)
		newest[d.GetRangeId()] = max(newest[d.GetRangeId()], d.GetGeneration())
	}
	for _, id := range slices.Sorted(maps.Keys(newest)) {
		g := valueOf(p.indexed, id)
		if last, ok := g.newestBefore(op.Invoked); ok && last.number > newest[id] {
			p.add(fmt.Sprintf("the generation of %s in the index decreased from %[3]d to %[2]d",
				base.RangeID(id), newest[id], last.number), last.op, op)
		}
		g.observe(newest[id], struct{}{}, op)
	}
	if op.Final {
		if what := CoverageErrors(resp.Ranges); what != "" {
			p.add("at the end "+what, op)
		}
	}
}

// addDescriptor adds a reported descriptor.
func (p *placementFacts) addDescriptor(op *linearizability.Op, d *metapb.RangeDescriptor) {
	id := base.RangeID(d.GetRangeId())
	name := descriptorName{d.GetRangeId(), d.GetGeneration()}
	if same, ok := p.byGeneration[name]; !ok {
		p.byGeneration[name] = seenRange{d, op}
	} else if !samePlacement(same.desc, d) {
		p.add(fmt.Sprintf("%s has two descriptors of generation %d: %s and %s",
			id, d.GetGeneration(), rangeText(same.desc), rangeText(d)), same.op, op)
	}
	for _, r := range d.GetReplicas() {
		if r.ReplicaId >= d.GetNextReplicaId() {
			p.add(fmt.Sprintf("%s has replica %d, but the next replica id is %d",
				id, r.ReplicaId, d.GetNextReplicaId()), op)
		}
		name := replicaName{d.GetRangeId(), r.ReplicaId}
		if same, ok := p.replicaNodes[name]; !ok {
			p.replicaNodes[name] = seenReplica{r.NodeId, op}
		} else if same.node != r.NodeId {
			p.add(fmt.Sprintf("%s: replica %d is on %s and on %s",
				id, r.ReplicaId, base.NodeID(same.node), base.NodeID(r.NodeId)), same.op, op)
		}
	}
}

func rangeText(d *metapb.RangeDescriptor) string {
	s := fmt.Sprintf("[%q, %q) on", d.GetStart(), d.GetEnd())
	for _, r := range d.GetReplicas() {
		s += fmt.Sprintf(" %s/%d(%s)",
			base.NodeID(r.NodeId), r.ReplicaId, strings.ToLower(strings.TrimPrefix(r.Role.String(), "REPLICA_ROLE_")))
	}
	return s
}

func samePlacement(a, b *metapb.RangeDescriptor) bool {
	return a.GetKeyspaceId() == b.GetKeyspaceId() && bytes.Equal(a.GetStart(), b.GetStart()) &&
		bytes.Equal(a.GetEnd(), b.GetEnd()) &&
		a.GetNextReplicaId() == b.GetNextReplicaId() &&
		slices.EqualFunc(a.GetReplicas(), b.GetReplicas(), func(x, y *metapb.Replica) bool {
			return x.ReplicaId == y.ReplicaId && x.NodeId == y.NodeId && x.Role == y.Role
		})
}

func (p *placementFacts) addAnswer(op *linearizability.Op, req *historypb.AskRequest, resp *historypb.AskResponse) {
	if op.Final && !resp.Served {
		p.add(fmt.Sprintf("at the end %s has a replica of %s in the index, but does not serve %q: %s",
			base.NodeID(resp.NodeId), base.RangeID(req.RangeId), req.Key, resp.Refusal), op)
	}
	d := resp.Route.GetRange()
	if d == nil {
		return
	}
	p.addDescriptor(op, d)
	id, node := base.RangeID(d.GetRangeId()), base.NodeID(resp.NodeId)
	if d.GetKeyspaceId() != req.KeyspaceId || !contains(d, req.Key) {
		p.add(fmt.Sprintf("%s reports %q of keyspace %s in %s, which does not contain it: %s",
			node, req.Key, base.KeyspaceID(req.KeyspaceId), id, rangeText(d)), op)
	}
	if !resp.Route.Leads || !resp.Served || req.Serializable {
		return
	}
	if !slices.ContainsFunc(d.GetReplicas(), func(r *metapb.Replica) bool { return r.NodeId == resp.NodeId }) {
		p.add(fmt.Sprintf("%s claims to lead %s, but has no replica: %s", node, id, rangeText(d)), op)
	}
	if known, ok := p.indexed[d.GetRangeId()].newestBefore(op.Invoked); ok && known.number > d.GetGeneration() {
		p.add(fmt.Sprintf("%s leads %s at generation %d, older than generation %d in the index",
			node, id, d.GetGeneration(), known.number), known.op, op)
	}
}

func contains(d *metapb.RangeDescriptor, key []byte) bool {
	return bytes.Compare(d.GetStart(), key) <= 0 && (len(d.GetEnd()) == 0 || bytes.Compare(key, d.GetEnd()) < 0)
}

// CoverageErrors describes gaps and overlaps of ranges. It returns "" if there are none.
func CoverageErrors(all []*clusterpb.IndexedRange) string {
	if len(all) == 0 {
		return "no ranges"
	}
	all = slices.Clone(all)
	slices.SortFunc(all, func(a, b *clusterpb.IndexedRange) int {
		x, y := a.Descriptor_, b.Descriptor_
		return cmp.Or(cmp.Compare(x.GetKeyspaceId(), y.GetKeyspaceId()), bytes.Compare(x.GetStart(), y.GetStart()),
			cmp.Compare(x.GetRangeId(), y.GetRangeId()))
	})
	var out []string
	report := func(where string, r *clusterpb.IndexedRange) {
		out = append(out, fmt.Sprintf("keyspace %s: gap or overlap %s range %d at %q",
			r.Keyspace, where, r.Descriptor_.GetRangeId(), r.Descriptor_.GetStart()))
	}
	for i, r := range all {
		d := r.Descriptor_
		first := i == 0 || all[i-1].Descriptor_.GetKeyspaceId() != d.GetKeyspaceId()
		if first && len(d.GetStart()) > 0 ||
			!first && (len(d.GetStart()) == 0 || !bytes.Equal(all[i-1].Descriptor_.GetEnd(), d.GetStart())) {
			report("before", r)
		}
		last := i == len(all)-1 || all[i+1].Descriptor_.GetKeyspaceId() != d.GetKeyspaceId()
		if last && len(d.GetEnd()) > 0 {
			report("after", r)
		}
	}
	return strings.Join(out, "\n")
}
