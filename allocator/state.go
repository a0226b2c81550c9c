package allocator

import (
	"fmt"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// State is a copy of everything in a Snapshot that a decision depends on: the facts, and what the planner remembers
// between passes. It survives encoding/json. Flight recorders store it, so fields are not renamed.
type State struct {
	Policy Policy
	Nodes  []nodeState  // by slot
	Ranges []rangeState // by row
	Memory memory
}

type nodeState struct {
	Node
	Known, Dirty, Shedding bool
	Held                   []row
	Sorted                 int32
	BytesAtReport          int64
}

type rangeState struct {
	Range                       // ID is 0 in a free row
	ExactLoad    int64          `json:",omitzero"`
	Flags        uint8          `json:",omitzero"`
	Goal         Goal           `json:",omitzero"`
	Reason       reason         `json:",omitzero"`
	Balanced     uint32         `json:",omitzero"`
	Left         slot           `json:",omitzero"`
	ArrivedRound uint16         `json:",omitzero"`
	InFlight     *inFlightState `json:",omitzero"`
}

type inFlightState struct {
	Decision              Decision
	Voters, Adds, Removes []slot
	Leader                slot
	Uncertain             bool
}

// memory has the fields of Snapshot with the same names.
type memory struct {
	Classes                  []Node // the locality and attributes of each
	AllDirty, ReplicaArrived bool
	Dirty                    []row
	DirtyNodes               []slot
	Recheck                  [2]row
	Sorts, Visits            int
	ResumeAt                 [buckets]int
	Pending                  [buckets][]row
	TopoKey                  []int32
	LeastProximities         [base.MaxReplicas + 1]int64
	Balanced                 uint32
	BalanceRound             uint16
	Leveling                 [levels]leveling
}

// Pass is a call of Decide, with its input and its result.
type Pass struct {
	Input     *State
	Seed      uint64
	Limit     int
	Decisions []Decision
}

// Replay runs the planner again. The same version of it returns p.Decisions. The error reports a damaged input.
func (p *Pass) Replay() (decisions []Decision, err error) {
	defer func() { // the input comes from a file, and is full of indexes
		if problem := recover(); problem != nil {
			err = fmt.Errorf("invalid input of the planner: %v", problem)
		}
	}()
	decisions, _ = Decide(p.Input.restore(), p.Seed, p.Limit)
	return decisions, nil
}

// Quiet reports whether the last pass found nothing to do, and nothing has changed since.
func (s *Snapshot) Quiet() bool { return s.quietAt == s.version+1 && s.Unprocessed() == 0 }

// State returns a copy of the snapshot. It takes time in proportion to the number of ranges.
func (s *Snapshot) State() *State {
	st := &State{Policy: s.policy, Ranges: make([]rangeState, len(s.entries)), Memory: memory{
		AllDirty:         s.allDirty,
		ReplicaArrived:   s.replicaArrived,
		Dirty:            slices.Clone(s.dirty),
		DirtyNodes:       slices.Clone(s.dirtyNodes),
		Recheck:          [2]row{s.recheck.next, s.recheck.end},
		Sorts:            s.effort.sorts,
		Visits:           s.effort.visits,
		ResumeAt:         s.resumeAt,
		TopoKey:          s.topoKey,
		LeastProximities: s.leastProximities,
		Balanced:         s.balanced,
		BalanceRound:     s.balanceRound,
		Leveling:         cloneLeveling(s.leveling),
	}}
	for _, c := range s.classes {
		st.Memory.Classes = append(st.Memory.Classes, Node{Locality: c.locality, Attributes: c.attributes})
	}
	for b, rows := range s.pending {
		st.Memory.Pending[b] = slices.Clone(rows)
	}
	for i := range s.nodes {
		n := &s.nodes[i]
		st.Nodes = append(st.Nodes, nodeState{
			n.Node, n.known, n.dirty, n.shedding, slices.Clone(n.held), n.sorted, n.bytesAtReport,
		})
	}
	for i := range s.entries {
		e, r := &s.entries[i], &st.Ranges[i]
		if r.Flags = e.flags; e.flags&inUse == 0 {
			continue
		}
		r.Range, _ = s.Range(e.id)
		r.ExactLoad, r.Goal, r.Reason, r.Balanced, r.Left, r.ArrivedRound = e.load,
			e.goal, e.reason, e.balanced, e.left, e.arrivedRound
	}
	for at, u := range s.inFlight {
		x := u.effect
		st.Ranges[at].InFlight = &inFlightState{
			u.decision, x.voters.slice(), x.adds.slice(), x.removes.slice(), x.leader, u.uncertain,
		}
	}
	return st
}

// restore enters the facts as any caller would, which computes all that derives from them. Then it overwrites what
// depends on their history. The result is fit only for Decide: its replicas do not know their places in the nodes'
// lists.
func (st *State) restore() *Snapshot {
	s, m := NewSnapshot(), &st.Memory
	for _, c := range m.Classes {
		s.class(c.Locality, c.Attributes)
	}
	s.SetPolicy(st.Policy)
	for _, n := range st.Nodes {
		if s.slotOf(n.ID); n.Known {
			s.SetNode(n.Node)
		}
	}
	for i := range st.Ranges {
		st.Ranges[i].restore(s, row(i))
	}
	for i, from := range st.Nodes {
		n := &s.nodes[i]
		n.dirty, n.shedding, n.held, n.sorted, n.bytesAtReport = from.Dirty,
			from.Shedding, from.Held, from.Sorted, from.BytesAtReport
	}
	for b, rows := range m.Pending {
		for _, at := range rows {
			s.pend(at, uint8(b))
		}
	}
	s.dirtySet = dirtySet{allDirty: m.AllDirty, dirty: slices.Clone(m.Dirty), dirtyNodes: slices.Clone(m.DirtyNodes)}
	s.recheck.next, s.recheck.end = m.Recheck[0], m.Recheck[1]
	s.effort, s.resumeAt, s.topoKey, s.leastProximities = effort{m.Sorts, m.Visits},
		m.ResumeAt, m.TopoKey, m.LeastProximities
	s.balanced, s.balanceRound, s.replicaArrived, s.leveling = m.Balanced,
		m.BalanceRound, m.ReplicaArrived, cloneLeveling(m.Leveling)
	return s
}

func (r *rangeState) restore(s *Snapshot, at row) {
	if r.Flags&inUse == 0 {
		s.entries = append(s.entries, entry{flags: r.Flags})
		return
	}
	s.Put(r.Range)
	s.count(at, -1)
	e := &s.entries[at]
	e.load, e.flags, e.balanced, e.left, e.arrivedRound = r.ExactLoad,
		r.Flags&^isInFlight, r.Balanced, r.Left, r.ArrivedRound
	s.count(at, 1)
	s.setReason(at, r.Goal, r.Reason)
	if u := r.InFlight; u != nil {
		s.begin(at, inFlight{
			decision: u.Decision,
			effect:   effect{setOf(u.Voters), setOf(u.Adds), setOf(u.Removes), u.Leader},
		})
		if u.Uncertain {
			s.MarkUncertain(r.ID)
		}
	}
}

func setOf(nodes []slot) (s set) {
	for _, n := range nodes {
		s.add(n)
	}
	return s
}

func cloneLeveling(l [levels]leveling) [levels]leveling {
	for i := range l {
		l[i].Exhausted = slices.Clone(l[i].Exhausted)
	}
	return l
}
