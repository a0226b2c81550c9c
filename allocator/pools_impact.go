package allocator

import (
	"cmp"
	"fmt"
	"slices"
)

// displaced is a replica with data that would have to be copied to another node.
type displaced struct {
	row   row
	kind  Kind
	bytes int64 // in all pools together
}

// displace records the range's voters and observers on the nodes.
func (a *impact) displace(v *view) {
	members := v.votersAndObservers()
	for i, n := range members.slice() {
		if !a.nodes[n] {
			continue
		}
		if bytes := a.snap.demandOf(v.row, members.kinds[i]).total(); bytes > 0 {
			a.displaced = append(a.displaced, displaced{v.row, members.kinds[i], bytes})
		}
	}
}

func (d Demand) total() (bytes int64) {
	if len(d.Needs) == 0 {
		return d.Bytes
	}
	for _, need := range d.Needs {
		bytes += need.Bytes
	}
	return bytes
}

// checkSpace adds a finding if the remaining nodes lack the room for the displaced replicas. It packs them, largest
// first, into the nodes that may take them, because free space helps only if it is in the right pools of one node.
func (a *impact) checkSpace(next string) {
	p := packer{impact: a, pools: make([][]pool, len(a.snap.nodes)), placed: map[row]set{}}
	slices.SortStableFunc(a.displaced, func(x, y displaced) int { return cmp.Compare(y.bytes, x.bytes) })
	var first string
	var firstRow row
	homeless := 0
	for _, r := range a.displaced {
		at, full := p.place(r)
		if full == nil {
			continue
		}
		if homeless == 0 {
			lack := full.Lack(a.snap.demandOf(r.row, r.kind), full.reserved())
			first, firstRow = fmt.Sprintf("%s %s", a.snap.idOf(at), lack), r.row
		}
		homeless++
	}
	if homeless > 0 {
		what := fmt.Sprintf("the other nodes have no room for %d of the replicas; for example, %s", homeless, first)
		a.findings.add(a.snap.entries[firstRow].id, what, next)
	}
}

// packer places displaced replicas on copies of the nodes' pools.
type packer struct {
	*impact
	pools  [][]pool    // by slot; nil until the node is first tried
	placed map[row]set // the nodes that have received a replica of the range
	next   int         // the slot at which the next search starts, so that the nodes take turns
}

// place gives the replica to a node. If all nodes that could take it lack the room, it returns one of them with its
// full pool. If there is no such node at all, the pool is nil, because other checks report that.
func (p *packer) place(r displaced) (rejecting slot, full *pool) {
	s := p.snap
	e, d := &s.entries[r.row], s.demandOf(r.row, r.kind)
	placed := p.placed[r.row]
	for i := range s.nodes {
		at := slot((p.next + i) % len(s.nodes))
		n := &s.nodes[at]
		if !n.eligible || p.nodes[at] || placed.has(at) || !s.rules[e.rules].classes[n.class].admits[r.kind] {
			continue
		}
		if held := e.replicaOn(at); held != nil && held.kind == Observer && r.kind == Copy {
			return none, nil // the observer can take over, and has the data
		} else if held != nil {
			continue
		}
		if p.pools[at] == nil {
			p.pools[at] = slices.Clone(n.pools)
		}
		if f := firstFull(p.pools[at], d); f != nil {
			rejecting, full = at, f
			continue
		}
		for j := range p.pools[at] {
			bytes, _ := p.pools[at][j].Share(d)
			p.pools[at][j].incoming += bytes
		}
		p.placed[r.row], p.next = placed.with(at), int(at)+1
		return none, nil
	}
	return rejecting, full
}
