package allocator

import (
	"fmt"
	"maps"
	"slices"

	"github.com/cairndb/cairn/internal/base"
)

// State is a copy of everything in a Snapshot that a decision depends on: the facts, and what the planner remembers
// between passes. A node's flight recorder stores it as JSON for a later replay, so the JSON names of all its fields
// must not change.
type State struct {
	Policy Policy
	Nodes  []nodeState  // by slot
	Ranges []rangeState // by row
	Memory memory
}

type nodeState struct {
	Node
	Known, Dirty  bool
	OverfullPools int `json:",omitzero"`
	Held          []row
	Classified    int32   `json:"Sorted"`
	Settled       []int64 `json:",omitzero"` // by pool
}

type rangeState struct {
	Range                          // ID is 0 in a free row
	ExactLoad       int64          `json:",omitzero"`
	Flags           uint8          `json:",omitzero"`
	Goal            Goal           `json:",omitzero"`
	Reason          reason         `json:",omitzero"`
	LastBalanceMove uint32         `json:"Balanced,omitzero"`
	MovedFrom       slot           `json:"Left,omitzero"`
	ArrivedRound    uint16         `json:",omitzero"`
	InFlight        *inFlightState `json:",omitzero"`
}

type inFlightState struct {
	Decision              Decision
	Voters, Adds, Removes []slot
	Leader                slot
	Uncertain             bool
	Kinds                 [base.MaxReplicas]Kind `json:",omitzero"` // of Voters
	RemovedKinds          [base.MaxReplicas]Kind `json:",omitzero"` // of Removes
}

// memory is what the planner remembers between passes. Snapshot documents the fields.
type memory struct {
	Classes                  []Node // one Node per class, with only Locality and Attributes set
	AllDirty, ReplicaArrived bool
	Dirty                    []row
	DirtyNodes               []slot
	Recheck                  [2]row
	Forgone                  [base.KeyspaceSys + 1]int // Snapshot.classifiedForgone
	Sorts, Visits            int                       // Snapshot.effort
	ResumeAt                 [numBuckets]int
	Pending                  [numBuckets][]row
	TopoKey                  []int32
	LeastProximities         [base.MaxReplicas + 1]int64
	BalanceMoves             uint32 `json:"Balanced"`
	BalanceRound             uint16
	Levels                   [levels]levelState      `json:"Leveling"`
	Allowances               []allowance             `json:",omitzero"`
	Postponed                map[base.RangeID]string `json:",omitempty"`
	RetryParked              bool                    `json:",omitzero"`
	Incomplete               bool                    `json:",omitzero"`
}

// Pass is a call of Decide, with its input and its result.
type Pass struct {
	Input     *State
	Seed      uint64
	Limit     int
	Decisions []Decision
}

// Replay runs the planner on the recorded input. The version of Cairn that made the recording returns exactly
// p.Decisions. An error means that the input is damaged.
func (p *Pass) Replay() (decisions []Decision, err error) {
	defer func() { // a damaged file can contain indexes that are out of range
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
		Forgone:          s.classifiedForgone,
		Sorts:            s.effort.classifications,
		Visits:           s.effort.visits,
		ResumeAt:         s.resumeAt,
		TopoKey:          s.topoKey,
		LeastProximities: s.leastProximities,
		BalanceMoves:     s.balanceMoves,
		BalanceRound:     s.balanceRound,
		Levels:           cloneLevels(s.levels),
		Allowances:       s.allowances,
		Postponed:        maps.Clone(s.postponed),
		RetryParked:      s.retryParked,
		Incomplete:       s.incomplete,
	}}
	for _, c := range s.classes {
		st.Memory.Classes = append(st.Memory.Classes, Node{Locality: c.locality, Attributes: c.attributes})
	}
	for b, rows := range s.pending {
		st.Memory.Pending[b] = slices.Clone(rows)
	}
	for i := range s.nodes {
		n := &s.nodes[i]
		var settled []int64
		for _, p := range n.pools {
			settled = append(settled, p.settled)
		}
		st.Nodes = append(st.Nodes, nodeState{
			n.Node, n.hasRecord, n.dirty, n.shedding, slices.Clone(n.held), n.classified, settled,
		})
	}
	for i := range s.entries {
		e, r := &s.entries[i], &st.Ranges[i]
		r.Flags = e.flags
		if e.flags&inUse == 0 {
			continue
		}
		r.Range, _ = s.Range(e.id)
		r.ExactLoad, r.Goal, r.Reason = e.load, e.goal, e.reason
		r.LastBalanceMove, r.MovedFrom, r.ArrivedRound = e.lastBalanceMove, e.movedFrom, e.arrivedRound
	}
	for at, u := range s.inFlight {
		x := u.effect
		st.Ranges[at].InFlight = &inFlightState{
			u.decision, x.voters.slice(), x.adds.slice(), x.removes.slice(), x.leader, u.uncertain, x.voters.kinds,
			x.removes.kinds,
		}
	}
	return st
}

// restore rebuilds a Snapshot. It adds the policy, nodes and ranges through the usual methods, which compute the
// derived fields. Then it overwrites the fields that depend on the order of past calls. The result may be passed to
// Decide but must not be updated, because replicaRef.heldIndex does not match the restored node.held.
func (st *State) restore() *Snapshot {
	s, m := NewSnapshot(), &st.Memory
	for _, c := range m.Classes {
		s.class(c.Locality, c.Attributes)
	}
	s.SetPolicy(st.Policy)
	for _, n := range st.Nodes {
		s.slotOf(n.ID)
		if n.Known {
			s.SetNode(n.Node)
		}
	}
	for i := range st.Ranges {
		st.Ranges[i].restore(s, row(i))
	}
	for i, from := range st.Nodes {
		n := &s.nodes[i]
		n.dirty, n.held, n.classified = from.Dirty, from.Held, from.Classified
		n.shedding = from.OverfullPools
		for j, bytes := range from.Settled {
			n.pools[j].settled = bytes
		}
	}
	for b, rows := range m.Pending {
		for _, at := range rows {
			s.enqueue(at, uint8(b))
		}
	}
	for _, at := range s.pending[parkedBucket] {
		s.parked[s.entries[at].goal]++
	}
	s.dirtySet = dirtySet{allDirty: m.AllDirty, dirty: slices.Clone(m.Dirty), dirtyNodes: slices.Clone(m.DirtyNodes)}
	s.recheck.next, s.recheck.end = m.Recheck[0], m.Recheck[1]
	s.classifiedForgone = m.Forgone
	s.effort, s.resumeAt = effort{m.Sorts, m.Visits}, m.ResumeAt
	s.topoKey, s.leastProximities = m.TopoKey, m.LeastProximities
	s.balanceMoves, s.balanceRound, s.replicaArrived = m.BalanceMoves, m.BalanceRound, m.ReplicaArrived
	s.levels = cloneLevels(m.Levels)
	s.allowances, s.postponed, s.retryParked = m.Allowances, m.Postponed, m.RetryParked
	s.incomplete = m.Incomplete
	return s
}

func (r *rangeState) restore(s *Snapshot, at row) {
	if r.Flags&inUse == 0 {
		s.entries = append(s.entries, entry{flags: r.Flags})
		return
	}
	s.Put(r.Range)
	s.updateNodeSums(at, -1)
	e := &s.entries[at]
	e.load, e.flags = r.ExactLoad, r.Flags&^isInFlight
	e.lastBalanceMove, e.movedFrom, e.arrivedRound = r.LastBalanceMove, r.MovedFrom, r.ArrivedRound
	s.updateNodeSums(at, +1)
	s.setReason(at, r.Goal, r.Reason)
	if u := r.InFlight; u != nil {
		voters, removes := setOf(u.Voters), setOf(u.Removes)
		voters.kinds, removes.kinds = u.Kinds, u.RemovedKinds
		s.begin(at, inFlight{
			decision: u.Decision,
			effect:   effect{voters, setOf(u.Adds), removes, u.Leader},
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

func cloneLevels(l [levels]levelState) [levels]levelState {
	for i := range l {
		l[i].Exhausted = slices.Clone(l[i].Exhausted)
	}
	return l
}
