package raftprobe

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// loop steps the Raft of a member. Only the goroutine of run uses it.
type loop struct {
	member    *member
	log       *stored
	node      *raft.RawNode
	transport *transport
	logger    *slog.Logger

	items                items
	config               *raftpb.ConfState
	applied, appliedTerm uint64
	proposals            map[uint64]proposal // by ID

	heardAt    map[uint64]time.Time // by member
	snapshotAt map[uint64]time.Time // when the last snapshot was sent, by member
	history    []uint64             // the applied index at each tick of the last maxLag

	stampedBytes int64 // the size of the log after the latest stamp
}

// proposal waits for its entry. done receives nil if that entry can no longer commit.
type proposal struct {
	term uint64
	done chan<- *kvpb.Result
}

// snapshotter takes a snapshot whenever a follower needs one, because a new member accepts only a snapshot that lists
// it.
type snapshotter struct {
	*raft.MemoryStorage
	loop *loop
}

var errUnchanged = errors.New("the configuration has the change already")

// Snapshot implements raft.Storage.
func (s snapshotter) Snapshot() (*raftpb.Snapshot, error) {
	return s.loop.items.snapshot(s.loop.applied, s.loop.appliedTerm, s.loop.config), nil
}

func newLoop(m *member, s *stored, t *transport, logger *slog.Logger) *loop {
	l := &loop{
		member:     m,
		log:        s,
		transport:  t,
		logger:     logger,
		proposals:  map[uint64]proposal{},
		heardAt:    map[uint64]time.Time{},
		snapshotAt: map[uint64]time.Time{},
		history:    make([]uint64, maxLag/tickInterval),
	}
	snapshot, _ := s.memory.Snapshot() // never fails
	l.restore(snapshot)
	return l
}

func (l *loop) run() {
	for m := l.member; l.handleAll(); {
		if endpoints := m.knownEndpoints(); !maps.Equal(endpoints, l.log.Endpoints) {
			next := l.log.header
			next.Endpoints = endpoints
			if !l.save(&raftpb.Message{Context: next.encode()}) {
				return
			}
		}
		l.report("" /* failure */)
		select {
		case call := <-m.calls:
			call()
		case <-m.ctx.Done():
			return
		}
		for left := len(m.calls); left > 0 && m.ctx.Err() == nil; left-- { // they share one sync
			(<-m.calls)()
		}
	}
}

// handleAll does the pending work. It returns false if the member has stopped.
func (l *loop) handleAll() bool {
	for l.member.ctx.Err() == nil && l.node.HasReady() {
		l.handle(l.node.Ready())
	}
	return l.member.ctx.Err() == nil
}

func (l *loop) handle(rd raft.Ready) {
	hard := l.node.BasicStatus().HardState
	record := &raftpb.Message{Term: hard.Term, Vote: hard.Vote, Commit: hard.Commit, Entries: rd.Entries}
	if !raft.IsEmptySnap(rd.Snapshot) {
		l.logger.Info("copy started", "shard", l.member.id.Shard)
		record.Snapshot = rd.Snapshot
	}
	isChange := func(e *raftpb.Entry) bool { return e.GetType() == raftpb.EntryConfChange }
	// A restart must not undo a change of the configuration, so its commit index needs a sync too.
	if rd.MustSync || record.Snapshot != nil || slices.ContainsFunc(rd.CommittedEntries, isChange) {
		if !l.save(record) {
			return
		}
	}
	endpoints := l.member.knownEndpoints()
	for _, message := range rd.Messages {
		if message.GetType() == raftpb.MsgSnap {
			l.snapshotAt[message.GetTo()] = time.Now()
		}
		e := envelope{shard: l.member.id.Shard, cluster: l.member.id.Cluster, message: message}
		l.transport.send(endpoints[message.GetTo()], e)
	}
	if record.Snapshot != nil {
		l.restore(record.Snapshot)
	}
	for _, e := range rd.CommittedEntries {
		l.apply(e)
	}
	l.node.Advance(rd)
}

// save appends a record to the log. After an error the member is down, and tries again when Cairn repeats Start. save
// returns false if the member has stopped.
func (l *loop) save(record *raftpb.Message) bool {
	for err := l.log.append(record); err != nil; err = l.log.append(record) {
		l.report(err.Error())
		select {
		case <-l.member.restart:
		case <-l.member.ctx.Done():
			return false
		}
	}
	return true
}

// advanceStamp returns the next stamp, or 0 if the member needs none or cannot store it.
func (l *loop) advanceStamp() shard.Stamp {
	if isDue := l.member.needsStamp.Swap(false); !isDue && l.log.bytes == l.stampedBytes {
		return 0
	}
	next := l.log.header
	next.Stamp = next.Stamp.Next(rand.Uint64())
	if l.log.append(&raftpb.Message{Context: next.encode()}) != nil {
		return 0
	}
	l.stampedBytes = l.log.bytes
	l.member.stamp.Store(uint64(next.Stamp))
	return next.Stamp
}

func (l *loop) restore(s *raftpb.Snapshot) {
	meta := s.GetMetadata()
	l.items, l.config = decodeItems(s.GetData()), meta.GetConfState()
	l.applied, l.appliedTerm = meta.GetIndex(), meta.GetTerm()
	clear(l.proposals) // their outcomes remain unknown
}

func (l *loop) apply(e *raftpb.Entry) {
	id, result := uint64(0), &kvpb.Result{}
	if e.GetType() == raftpb.EntryConfChange {
		change := &raftpb.ConfChange{}
		must(proto.Unmarshal(e.Data, change))
		id, l.config = change.GetId(), l.node.ApplyConfChange(change)
	} else if len(e.Data) > 0 {
		id, result = binary.BigEndian.Uint64(e.Data), l.items.execute(e)
	}
	l.applied, l.appliedTerm = e.GetIndex(), e.GetTerm()
	for waiting, p := range l.proposals {
		if waiting == id {
			p.done <- result
			delete(l.proposals, waiting)
		} else if p.term < e.GetTerm() {
			p.done <- nil
			delete(l.proposals, waiting)
		}
	}
}

func (l *loop) step(message *raftpb.Message) {
	// The library ignores a transfer until the member has applied its own promotion.
	if message.GetType() == raftpb.MsgTimeoutNow && !l.handleAll() {
		return
	}
	l.heardAt[message.GetFrom()] = time.Now()
	_ = l.node.Step(message) // fails only for the answer of a former member
}

func (l *loop) tick() {
	l.node.Tick()
	l.history = append(l.history[1:], l.applied)
	for member, sentAt := range l.snapshotAt {
		if time.Since(sentAt) > snapshotPatience {
			l.node.ReportSnapshot(member, raft.SnapshotFailure) // has no effect if the member has answered
			delete(l.snapshotAt, member)
		}
	}
}

func (l *loop) propose(id uint64, done chan<- *kvpb.Result, propose func(id uint64) error) error {
	st := l.node.BasicStatus()
	if st.RaftState != raft.StateLeader {
		return errNotLeader
	}
	err := propose(id)
	if errors.Is(err, raft.ErrProposalDropped) {
		return errNotLeader
	}
	if err == nil {
		l.proposals[id] = proposal{term: st.GetTerm(), done: done}
	}
	return err
}

func (l *loop) proposeChange(id uint64, kind raftpb.ConfChangeType, member uint64) error {
	isVoter := slices.Contains(l.config.GetVoters(), member)
	isMember := isVoter || slices.Contains(l.config.GetLearners(), member)
	switch {
	case kind == raftpb.ConfChangeAddLearnerNode && isMember, kind == raftpb.ConfChangeAddNode && isVoter,
		kind == raftpb.ConfChangeRemoveNode && !isMember:
		return errUnchanged
	case kind == raftpb.ConfChangeAddNode && !isMember:
		return fmt.Errorf("member %d is no learner", member)
	}
	return l.node.ProposeConfChange(&raftpb.ConfChange{Id: &id, Type: &kind, NodeId: &member})
}

// report publishes the status. It passes on the leader as the library names it, so a learner never forgets one.
func (l *loop) report(failure string) {
	basic, last := l.node.BasicStatus(), l.log.lastIndex()
	st := shard.RaftStatus{
		Identity:   l.member.id,
		Term:       basic.GetTerm(),
		LastIndex:  last,
		Bytes:      l.log.bytes,
		Lost:       l.log.damaged,
		RolledBack: l.log.RolledBack,
		Conditions: shard.Failed(failure),
	}
	st.LastTerm, _ = l.log.memory.Term(last) // the last entry always has a term
	if failure == "" {
		st.Leader = basic.Lead
	}
	if st.Leader == st.Member {
		l.node.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
			keepsUp := p.State == tracker.StateReplicate && p.Match >= l.history[0]
			caughtUp := keepsUp && time.Since(l.heardAt[id]) < maxLag
			st.Members = append(st.Members, shard.MemberProgress{Member: id, Voter: !p.IsLearner, CaughtUp: caughtUp})
		})
		slices.SortFunc(st.Members, func(a, b shard.MemberProgress) int { return cmp.Compare(a.Member, b.Member) })
	}
	l.member.setStatus(st)
}
