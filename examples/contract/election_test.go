package contract_test

import (
	"context"
	"errors"
	"io"
	"log"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/shard"
)

// raftDB is a database that elects its own leaders: one Raft group in memory, whose members have the ids of Cairn's
// replicas.
type raftDB struct {
	mu      sync.Mutex
	members map[uint64]*raftMember
}

// raftMember is the storage of one node. Fence and Lead panic, because Cairn must not call them.
type raftMember struct {
	shard.Storage
	db      *raftDB
	group   uint64
	id      uint64
	raft    *raft.RawNode // nil: no copy
	log     *raft.MemoryStorage
	notify  func()
	crashed bool
}

var errDown = errors.New("the member is not running")

// tick steps all members.
func (db *raftDB) tick() {
	db.mu.Lock()
	defer db.mu.Unlock()
	for _, m := range db.members {
		m.raft.Tick()
		if !m.raft.HasReady() {
			continue
		}
		rd := m.raft.Ready()
		_ = m.log.Append(rd.Entries)
		for _, e := range rd.CommittedEntries {
			if cc := (&raftpb.ConfChange{}); e.GetType() == raftpb.EntryConfChange &&
				proto.Unmarshal(e.GetData(), cc) == nil {
				m.raft.ApplyConfChange(cc)
			}
		}
		for _, msg := range rd.Messages {
			if to := db.members[msg.GetTo()]; to != nil {
				_ = to.raft.Step(proto.CloneOf(msg)) // Raft repeats lost messages
			}
		}
		m.raft.Advance(rd)
		if rd.SoftState != nil {
			m.notify()
		}
	}
}

func (m *raftMember) locked(f func() error) error {
	m.db.mu.Lock()
	defer m.db.mu.Unlock()
	if m.crashed {
		return errDown
	}
	return f()
}

func (m *raftMember) Follow(_ context.Context, c shard.Copy) error {
	return m.locked(func() (err error) {
		if m.raft != nil {
			return nil
		}
		m.group, m.id, m.log, m.notify = c.GroupID, c.Replica, raft.NewMemoryStorage(), c.Notify
		m.raft, err = raft.NewRawNode(&raft.Config{
			ID:              m.id,
			ElectionTick:    20,
			HeartbeatTick:   2,
			Storage:         m.log,
			MaxInflightMsgs: 16,
			MaxSizePerMsg:   1 << 20,
			PreVote:         true,
			Logger:          &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)},
		})
		m.db.members[m.id] = m
		if err != nil || c.Epoch > 0 {
			return err
		}
		var peers []raft.Peer
		for _, p := range c.Members {
			peers = append(peers, raft.Peer{ID: p.Replica})
		}
		return m.raft.Bootstrap(peers)
	})
}

// Confirm proposes one change at a time, and fails until none is left.
func (m *raftMember) Confirm(_ context.Context, c shard.Copy) error {
	return m.locked(func() error {
		propose := func(kind raftpb.ConfChangeType, id uint64) error {
			return errors.Join(errors.New("the members are changing"),
				m.raft.ProposeConfChange(&raftpb.ConfChange{Type: &kind, NodeId: &id}))
		}
		have := m.raft.Status().Progress
		for _, want := range c.Members {
			switch p, ok := have[want.Replica]; {
			case !ok:
				return propose(raftpb.ConfChangeAddLearnerNode, want.Replica)
			case want.Voter && p.IsLearner:
				return propose(raftpb.ConfChangeAddNode, want.Replica)
			}
			delete(have, want.Replica)
		}
		for id := range have {
			return propose(raftpb.ConfChangeRemoveNode, id)
		}
		return nil
	})
}

func (m *raftMember) Yield(_ context.Context, _ shard.ID, _ shard.Epoch, to shard.Member) (shard.Position, error) {
	return shard.Position{}, m.locked(func() error { m.raft.TransferLeader(to.Replica); return nil })
}

func (m *raftMember) Drop(context.Context, shard.ID) error {
	return m.locked(func() error { delete(m.db.members, m.id); m.raft = nil; return nil })
}

func (m *raftMember) Status(context.Context, ...shard.ID) (out []shard.Status, err error) {
	err = m.locked(func() error {
		if m.raft == nil {
			return nil
		}
		st := m.raft.Status()
		out = []shard.Status{{
			Held:     shard.Held{Whole: true},
			Election: shard.Election{Leader: st.Lead, Term: shard.Epoch(st.GetTerm())},
		}}
		for id, p := range st.Progress {
			out[0].Followers = append(out[0].Followers, shard.Follower{
				Replica:  id,
				CaughtUp: p.Match >= st.GetCommit(),
			})
		}
		return nil
	})
	return out, err
}

// matches reports whether a descriptor has the group, the leader, the term and the members of the database.
func (db *raftDB) matches(d *metapb.RangeDescriptor) bool {
	db.mu.Lock()
	defer db.mu.Unlock()
	leader := db.members[d.ShardLeader.ReplicaId]
	if leader == nil || leader.group != d.Shard.GroupId {
		return false
	}
	st := leader.raft.Status()
	return st.Lead == leader.id && st.GetTerm() == d.ShardLeader.Epoch &&
		slices.EqualFunc(slices.Sorted(maps.Keys(st.Config.Voters[0])), d.Replicas,
			func(id uint64, r *metapb.Replica) bool { return id == r.ReplicaId })
}

func TestCairnFollowsElectionsOfTheDatabase(t *testing.T) {
	db, on := &raftDB{members: map[uint64]*raftMember{}}, map[*node]*raftMember{}
	c := newCluster(t, 4, func(n *node) (shard.Storage, func()) {
		on[n] = &raftMember{db: db}
		return on[n], func() {}
	})
	go func() {
		for tick := time.Tick(10 * time.Millisecond); c.ctx.Err() == nil; <-tick {
			db.tick()
		}
	}()
	agree := func() bool { return db.matches(c.shard()) }
	c.create(client.ShardGroupOptions{DatabaseElects: true})
	c.await("the index has the first leader", agree)
	c.awaitReplicated()

	first, followers, spares := c.roles()
	second := spares[0]
	c.move(second, followers[0], followers[1])
	c.awaitSpares(first)
	c.await("the database has replaced its leader", func() bool {
		return agree() && c.shard().ShardLeader.NodeId == second.id
	})

	m := on[second] // its Cairn node continues to lead the range
	c.check(m.locked(func() error { delete(db.members, m.id); m.crashed = true; return nil }))
	c.await("the index has the successor of the crashed leader", agree)
}
