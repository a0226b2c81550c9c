package raftgroup

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// world simulates a small cluster in one goroutine: loops with in-memory disks, whose syncs, applies and messages
// happen when the test decides. It fulfils the duties of a driver, and writes a trace.
type world struct {
	now    base.Instant
	seed   uint64
	nodes  map[base.NodeID]*testNode
	wire   []Message // sent, but not delivered
	trace  bytes.Buffer
	seq    uint64
	config func(*Config)
	cut    map[[2]base.NodeID]bool // links on which all messages are lost, by sender and receiver
}

// disk is the store of a node. A crash loses unsynced writes.
type disk struct {
	synced, written map[base.RangeID]*diskReplica
	tombstones      map[base.RangeID]base.ReplicaID
	lastCommits     map[base.RangeID]KnownCommit
}

type diskReplica struct {
	id        base.ReplicaID
	hard      *raftpb.HardState
	truncated TruncatedState
	entries   []*raftpb.Entry // from index truncated.Index+1 on
	applied   uint64
	term      uint64 // of the last applied entry
	desc      *metapb.RangeDescriptor
	commands  []string // applied commands, in order
}

func (d *diskReplica) clone() *diskReplica {
	c := *d
	c.entries, c.commands = slices.Clone(d.entries), slices.Clone(d.commands)
	return &c
}

type testNode struct {
	id          base.NodeID
	loop        *Loop
	disk        *disk
	events      Events
	wake        base.Instant
	incarnation base.Incarnation
	unsynced    []uint64 // sequence numbers of unsynced writes
	applies     []Apply
	outcomes    []string
	snapshots   []SendSnapshot
	staged      map[string]*diskReplica
	stopped     bool
	fatal       error // error that stopped the node
	lastChange  map[base.RangeID]StateChange
	gates       map[base.RangeID]*LeaseView
	cold        int
	holdSync    bool
	holdApply   bool
}

func newWorld(seed uint64) *world { return &world{seed: seed, nodes: map[base.NodeID]*testNode{}} }

func (w *world) logf(format string, args ...any) { fmt.Fprintf(&w.trace, format+"\n", args...) }

// descriptor returns a descriptor with voters on nodes 1..n.
func descriptor(id base.RangeID, nodes ...base.NodeID) *metapb.RangeDescriptor {
	d := &metapb.RangeDescriptor{RangeId: uint64(id), KeyspaceId: 4, Generation: 1}
	for i, n := range nodes {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			ReplicaId: uint64(i + 1), NodeId: uint64(n), Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	d.NextReplicaId = uint64(len(nodes) + 1)
	return d
}

func (w *world) addNode(id base.NodeID) *testNode {
	n := &testNode{id: id, disk: &disk{
		synced: map[base.RangeID]*diskReplica{}, written: map[base.RangeID]*diskReplica{},
		tombstones: map[base.RangeID]base.ReplicaID{}, lastCommits: map[base.RangeID]KnownCommit{},
	}}
	w.nodes[id] = n
	return n
}

// place writes a replica of d like a bootstrap: with an empty log after index 10, term 5.
func (w *world) place(d *metapb.RangeDescriptor) {
	for _, r := range d.Replicas {
		w.placeOn(w.nodes[base.NodeID(r.NodeId)], d)
	}
}

// placeOn writes the replica of a single node.
func (w *world) placeOn(n *testNode, d *metapb.RangeDescriptor) {
	for _, r := range d.Replicas {
		if base.NodeID(r.NodeId) != n.id {
			continue
		}
		rep := &diskReplica{
			id: base.ReplicaID(r.ReplicaId), truncated: TruncatedState{10, 5}, applied: 10, term: 5, desc: d,
			hard: &raftpb.HardState{Term: new(uint64(5)), Vote: new(uint64(0)), Commit: new(uint64(10))},
		}
		n.disk.written[base.RangeID(d.RangeId)] = rep
		n.disk.synced[base.RangeID(d.RangeId)] = rep.clone()
	}
}

// start starts or restarts a node's loop with the content of its disk.
func (w *world) start(n *testNode) {
	n.incarnation++
	n.stopped, n.events, n.applies, n.unsynced, n.snapshots = false, Events{}, nil, nil, nil
	n.staged, n.lastChange = map[string]*diskReplica{}, map[base.RangeID]StateChange{}
	cfg := Config{
		Node:        n.id,
		Incarnation: n.incarnation,
		Store:       n.disk,
		Seed:        w.seed*31 + uint64(n.id)*7 + uint64(n.incarnation),
	}
	if w.config != nil {
		w.config(&cfg)
	}
	var err error
	n.loop, err = NewLoop(cfg, w.now)
	if err != nil {
		panic(err)
	}
	for _, id := range slices.Sorted(maps.Keys(n.disk.written)) {
		n.events.Admin = append(n.events.Admin, Admin{Range: id, Start: true})
	}
	n.wake = w.now
}

// crash drops all unsynced writes.
func (w *world) crash(n *testNode) {
	w.logf("n%d crashes", n.id)
	n.stopped = true
	n.disk.written = map[base.RangeID]*diskReplica{}
	for id, r := range n.disk.synced {
		n.disk.written[id] = r.clone()
	}
}

// Load implements LogStore.
func (d *disk) Load(id base.RangeID) (StoredReplica, error) {
	l := StoredReplica{Tombstone: d.tombstones[id], LastCommit: d.lastCommits[id]}
	if r := d.written[id]; r != nil {
		l.ReplicaID, l.Truncated, l.Applied, l.Descriptor = r.id, r.truncated, r.applied, r.desc
		l.LastIndex = r.truncated.Index + uint64(len(r.entries))
		l.HardState = r.hardStateAtStart()
	}
	return l, nil
}

// hardStateAtStart commits all but the last membership change in the log, like the log store of node/store.
func (d *diskReplica) hardStateAtStart() *raftpb.HardState {
	hard := proto.CloneOf(d.hard)
	var previous uint64
	for _, e := range d.entries {
		if e.GetType() == raftpb.EntryNormal {
			continue
		}
		if previous > hard.GetCommit() {
			hard.Commit = new(previous)
		}
		previous = e.GetIndex()
	}
	return hard
}

// Descriptor implements LogStore.
func (d *disk) Descriptor(id base.RangeID) (*metapb.RangeDescriptor, error) {
	return d.written[id].desc, nil
}

// Entries implements LogStore.
func (d *disk) Entries(id base.RangeID, lo, hi, maxBytes uint64, terms Terms) ([]*raftpb.Entry, error) {
	r := d.written[id]
	var out []*raftpb.Entry
	var size uint64
	for i := lo; i < hi; i++ {
		e := r.entries[i-r.truncated.Index-1]
		if e.GetIndex() != i || e.GetTerm() != terms.At(i) {
			panic(fmt.Sprintf("%s: got entry %d/%d, want %d/%d", id, e.GetTerm(), e.GetIndex(), terms.At(i), i))
		}
		size += uint64(proto.Size(e))
		if size > maxBytes && len(out) > 0 {
			break
		}
		out = append(out, e)
	}
	return out, nil
}

// Term implements LogStore.
func (d *disk) Term(id base.RangeID, index uint64) (uint64, error) {
	r := d.written[id]
	return r.entries[index-r.truncated.Index-1].GetTerm(), nil
}

// step steps a node and carries out the effects.
func (w *world) step(n *testNode) {
	ev := n.events
	n.events = Events{}
	eff, err := n.loop.Step(w.now, &ev)
	if err != nil {
		if !errors.As(err, new(*Contradiction)) {
			panic(err)
		}
		w.logf("n%d stops: %v", n.id, err)
		n.fatal, n.stopped = err, true
		return
	}
	n.wake = eff.Wake
	for i := range eff.Messages {
		n.checkSent(&eff.Messages[i])
	}
	for i := range eff.Appends {
		w.write(n, &eff.Appends[i])
	}
	if eff.Seq != 0 {
		n.unsynced = append(n.unsynced, eff.Seq)
		if !n.holdSync {
			w.sync(n)
		}
	}
	for _, m := range eff.Messages {
		w.logf("n%d → n%d %s: %s", m.FromNode, m.ToNode, m.Range, describe(&m))
		w.wire = append(w.wire, m)
	}
	n.applies = append(n.applies, eff.Applies...)
	if !n.holdApply {
		w.apply(n)
	}
	for _, r := range eff.ReadsReady {
		n.outcomes = append(n.outcomes, fmt.Sprintf("read %d: %s", r.ID, errText(r.Err)))
		w.logf("n%d read %d: %s", n.id, r.ID, errText(r.Err))
	}
	for _, x := range eff.BarriersReady {
		word := fmt.Sprintf("granted, %d applied", n.disk.written[x.Range].applied)
		if x.Err != nil {
			word = x.Err.Error()
		}
		n.outcomes = append(n.outcomes, fmt.Sprintf("barrier %c: %s", rune(x.ID.Began), errText(x.Err)))
		w.logf("n%d barrier %c: %s", n.id, rune(x.ID.Began), word)
	}
	for _, f := range eff.Failed {
		n.outcomes = append(n.outcomes, fmt.Sprintf("proposal %d: %v", f.ID.Seq, f.Err))
		w.logf("n%d proposal %d failed: %v", n.id, f.ID.Seq, f.Err)
	}
	for _, s := range eff.SendSnapshot {
		w.logf("n%d → n%d %s: snapshot of index %d",
			n.id, s.Message.ToNode, s.Message.Range, s.Message.Raft.GetSnapshot().GetMetadata().GetIndex())
		n.snapshots = append(n.snapshots, s)
	}
	for _, token := range eff.DropStaged {
		w.logf("n%d drops snapshot %s", n.id, token)
		delete(n.staged, token)
	}
	for _, c := range eff.Leases {
		if n.gates == nil {
			n.gates = map[base.RangeID]*LeaseView{}
		}
		n.gates[c.Range] = c.Lease
	}
	n.cold += len(eff.Hibernated)
	for _, c := range eff.Changes {
		n.lastChange[c.Range] = c
		if c.Destroyed {
			w.logf("n%d %s: replica %d destroyed (%s)", n.id, c.Range, c.Replica, c.Reason)
			continue
		}
		w.logf("n%d %s: replica %d is %s at term %d, leader %d", n.id, c.Range, c.Replica, c.Role, c.Term, c.Leader)
	}
}

// write carries out an Append.
func (w *world) write(n *testNode, a *Append) {
	id := a.Range
	if a.Destroy != 0 {
		w.logf("n%d %s: writes tombstone %d", n.id, id, a.Destroy)
		delete(n.disk.written, id)
		delete(n.disk.synced, id)
		n.disk.tombstones[id] = a.Destroy
		if a.LastCommit != nil {
			n.disk.lastCommits[id] = *a.LastCommit
		}
		// Pending results for the old replica are not reported to the new one.
		n.applies = slices.DeleteFunc(n.applies, func(x Apply) bool { return x.Range == id })
		n.events.Applied = slices.DeleteFunc(n.events.Applied, func(x Applied) bool { return x.Range == id })
		return
	}
	r := n.disk.written[id]
	if r == nil {
		r = &diskReplica{hard: &raftpb.HardState{}}
		n.disk.written[id] = r
	}
	if a.Snapshot != nil {
		w.apply(n) // pending entries come before the snapshot
		st := n.staged[a.Token]
		delete(n.staged, a.Token)
		*r = diskReplica{
			id:        a.ReplicaID,
			hard:      a.HardState,
			applied:   st.applied,
			term:      st.term,
			desc:      st.desc,
			commands:  st.commands,
			truncated: TruncatedState{a.Snapshot.GetIndex(), a.Snapshot.GetTerm()},
		}
		n.disk.synced[id] = r.clone()
		w.logf("n%d %s: installs a snapshot of index %d", n.id, id, a.Snapshot.GetIndex())
		n.events.Applied = append(n.events.Applied, Applied{Range: id, Index: r.applied, Descriptor: r.desc})
		return
	}
	if a.ReplicaID != 0 {
		r.id = a.ReplicaID
	}
	if a.HardState != nil {
		r.hard = a.HardState
	}
	if len(a.Entries) > 0 {
		first := a.Entries[0].GetIndex()
		r.entries = append(r.entries[:first-r.truncated.Index-1:first-r.truncated.Index-1], a.Entries...)
		w.logf("n%d %s: appends %s", n.id, id, entryRange(a.Entries))
	}
	if t := a.Truncate; t != nil {
		r.entries = slices.Clone(r.entries[t.Index-r.truncated.Index:])
		r.truncated = *t
		w.logf("n%d %s: truncates its log up to %d", n.id, id, t.Index)
	}
}

// sync makes all writes durable, and notifies the loop.
func (w *world) sync(n *testNode) {
	for id, r := range n.disk.written {
		n.disk.synced[id] = r.clone()
	}
	for _, seq := range n.unsynced {
		n.events.Durable = append(n.events.Durable, Durable{seq})
	}
	n.unsynced = nil
}

// apply applies pending entries.
func (w *world) apply(n *testNode) {
	for _, a := range n.applies {
		r := n.disk.written[a.Range]
		if r == nil {
			continue
		}
		out := Applied{Range: a.Range}
		for _, e := range a.Entries {
			if e.GetIndex() != r.applied+1 {
				panic(fmt.Sprintf("n%d %s: entry %d applied after %d", n.id, a.Range, e.GetIndex(), r.applied))
			}
			r.applied, r.term = e.GetIndex(), e.GetTerm()
			for _, c := range commandsOf(e, nil) {
				w.applyCommand(n, r, e, c, &out)
			}
		}
		out.Index = r.applied
		if len(out.Changes) > 0 {
			out.Descriptor = r.desc
			out.Removed = !slices.ContainsFunc(r.desc.Replicas, func(x *metapb.Replica) bool {
				return base.ReplicaID(x.ReplicaId) == r.id
			})
			if len(ConfState(r.desc).Voters) < 3 { // like the applier of node/store
				n.disk.synced[a.Range] = r.clone()
			}
		}
		n.events.Applied = append(n.events.Applied, out)
	}
	n.applies = nil
}

func (w *world) applyCommand(n *testNode, r *diskReplica, e *raftpb.Entry, c Command, out *Applied) {
	id, cmd := c.ID, c.Data
	if e.GetType() == raftpb.EntryConfChangeV2 {
		var cc raftpb.ConfChangeV2
		if err := proto.Unmarshal(e.GetData(), &cc); err != nil {
			panic(err)
		}
		next := &metapb.RangeDescriptor{}
		if err := proto.Unmarshal(cmd, next); err != nil {
			panic(err)
		}
		if next.Generation != r.desc.Generation+1 {
			return // outdated
		}
		r.desc = next
		out.Changes = append(out.Changes, &cc)
	} else {
		r.commands = append(r.commands, string(cmd))
	}
	if id.Node == n.id {
		n.outcomes = append(n.outcomes, fmt.Sprintf("proposal %d: applied", id.Seq))
		w.logf("n%d proposal %d: applied", n.id, id.Seq)
	}
}

// sendSnapshots carries out pending requests for snapshots.
func (w *world) sendSnapshots(n *testNode) {
	for _, s := range n.snapshots {
		r := n.disk.written[s.Message.Range]
		to := w.nodes[s.Message.ToNode]
		ok := r != nil && to != nil && !to.stopped && !w.cut[[2]base.NodeID{n.id, to.id}]
		if ok {
			m := s.Message
			m.Raft = proto.CloneOf(m.Raft)
			m.Raft.Snapshot.Metadata = &raftpb.SnapshotMetadata{
				Index:     new(r.applied),
				Term:      new(r.term),
				ConfState: ConfState(r.desc),
			}
			w.seq++
			token := fmt.Sprintf("s%d", w.seq)
			to.staged[token] = r.clone()
			to.events.Admin = append(to.events.Admin, Admin{
				Range:    m.Range,
				Received: &ReceivedSnapshot{Message: m, Token: token},
			})
		}
		n.events.Admin = append(n.events.Admin, Admin{
			Range: s.Message.Range,
			Sent:  &SnapshotSent{To: s.Message.ToReplica, OK: ok},
		})
	}
	n.snapshots = nil
}

// propose proposes a command on a node, and returns its number.
func (w *world) propose(n *testNode, id base.RangeID, cmd string, change *raftpb.ConfChangeV2) uint64 {
	w.seq++
	n.events.Proposals = append(n.events.Proposals, Proposal{
		Range: id, ID: ProposalID{Node: n.id, Seq: w.seq}, Data: []byte(cmd), Change: change,
	})
	return w.seq
}

// sorted returns the nodes in the order of their IDs.
func (w *world) sorted() []*testNode {
	var out []*testNode
	for _, id := range slices.Sorted(maps.Keys(w.nodes)) {
		out = append(out, w.nodes[id])
	}
	return out
}

// run advances the time without losses or delays.
func (w *world) run(d time.Duration) {
	for end := w.now.Add(d); ; {
		for w.settle() {
		}
		next := end
		for _, n := range w.sorted() {
			if !n.stopped && n.wake < next {
				next = n.wake
			}
		}
		if next >= end {
			w.now = end
			return
		}
		w.now = max(w.now, next)
		for _, n := range w.sorted() {
			if !n.stopped && n.wake <= w.now {
				w.step(n)
			}
		}
	}
}

// settle delivers all messages, and steps all nodes that have work.
func (w *world) settle() bool {
	busy := false
	wire := w.wire
	w.wire = nil
	for i := range wire {
		if to := w.nodes[wire[i].ToNode]; to != nil && !to.stopped && !w.cut[[2]base.NodeID{wire[i].FromNode, to.id}] {
			to.events.Messages = append(to.events.Messages, copyMessage(wire[i]))
		}
	}
	for _, n := range w.sorted() {
		if n.stopped {
			continue
		}
		w.sendSnapshots(n)
		if !empty(&n.events) {
			w.step(n)
			busy = true
		}
	}
	return busy
}

// copyMessage copies a message like a network, so that sender and receiver share no memory.
func copyMessage(m Message) Message {
	if m.Raft != nil {
		m.Raft = proto.CloneOf(m.Raft)
	}
	return m
}

func empty(ev *Events) bool {
	return len(ev.Messages)+len(ev.Proposals)+len(ev.Barriers)+len(ev.Reads)+
		len(ev.Durable)+len(ev.Applied)+len(ev.Admin)+
		len(ev.Promised)+len(ev.Supported)+len(ev.SupportLost) == 0
}

func (w *world) leader(id base.RangeID) *testNode {
	var best *testNode
	for _, n := range w.sorted() {
		if n.stopped {
			continue
		}
		if c := n.lastChange[id]; c.Role == Leader && (best == nil || c.Term > best.lastChange[id].Term) {
			best = n
		}
	}
	return best
}

func describe(m *Message) string {
	if m.StaleReplica != 0 && m.Fortify == nil {
		return fmt.Sprintf("removed: ids below %d are dead", m.StaleReplica)
	}
	if f := m.Fortify; f != nil {
		return fmt.Sprintf("%s at term %d",
			[...]string{
				FortifyRequest:    "fortify",
				FortifyGrant:      "fortified",
				FortifyRelease:    "released",
				FortifyQuery:      "query",
				FortifyReleaseAck: "release acknowledged",
			}[f.Kind], f.Term)
	}
	s := raft.DescribeMessage(m.Raft, func(b []byte) string {
		var commands []string
		for _, c := range DecodeCommands(nil, b) {
			commands = append(commands, fmt.Sprintf("%q", c.Data))
		}
		return cmp.Or(strings.Join(commands, " "), fmt.Sprintf("%q", b))
	})
	return strings.TrimSpace(s)
}

func entryRange(es []*raftpb.Entry) string {
	first, last := es[0], es[len(es)-1]
	if len(es) == 1 {
		return fmt.Sprintf("%d/%d", first.GetTerm(), first.GetIndex())
	}
	return fmt.Sprintf("%d/%d..%d/%d", first.GetTerm(), first.GetIndex(), last.GetTerm(), last.GetIndex())
}

func errText(err error) string {
	if err == nil {
		return "ready"
	}
	return err.Error()
}
