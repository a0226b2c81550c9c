package shards

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/shards/selfelecting"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// raftStorage reads the status of a shard.Raft, and presents its members as copies. So the features that only observe
// a copy, such as conditions, sizes and backups, need not know who elects the leaders. It is safe for concurrent use.
type raftStorage struct {
	host     *host
	registry *registry
	group    *localGroup

	mu     sync.Mutex
	strays map[shard.ID]bool // the shards of members that no range of this node has claimed
}

var errNotRaft = errors.New("the storage does not elect its own leaders: it must implement shard.Raft")

// status is shard.Storage.Status for a shard.Raft. It reports a claimed copy without a member as missing.
func (s *raftStorage) status(ctx context.Context, ids ...shard.ID) (copies []shard.Status, _ error) {
	requestedAt := time.Now()
	members, err := s.read(ctx, ids...)
	if err != nil {
		return nil, err
	}
	found := map[shard.ID]*shard.RaftStatus{}
	for _, id := range ids {
		found[id] = nil
	}
	for i := range members {
		found[members[i].Shard] = &members[i]
	}
	for _, id := range slices.Sorted(maps.Keys(found)) {
		st, owner := found[id], s.registry.owner(shardName{s.group.Name, id})
		s.setStray(id, st != nil && owner == nil)
		if owner != nil {
			copies = append(copies, owner.member.onStatus(st, requestedAt))
		} else if st != nil {
			copies = append(copies, describeMember(st, nil /* d */))
		}
	}
	return copies, nil
}

func (s *raftStorage) read(ctx context.Context, ids ...shard.ID) ([]shard.RaftStatus, error) {
	raft, err := s.group.requireRaft()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	return raft.Status(ctx, ids...)
}

// readOne returns the status of the node's member of a shard, or nil if there is none.
func (s *raftStorage) readOne(ctx context.Context, id shard.ID) (*shard.RaftStatus, error) {
	members, err := s.read(ctx, id)
	for i := range members {
		if members[i].Shard == id {
			return &members[i], err
		}
	}
	return nil, err
}

// listIDs returns the member that the node has of each shard.
func (s *raftStorage) listIDs(ctx context.Context) (map[shard.ID]uint64, error) {
	members, err := s.read(ctx)
	ids := make(map[shard.ID]uint64, len(members))
	for _, st := range members {
		ids[st.Shard] = st.Member
	}
	return ids, err
}

func (s *raftStorage) setStray(id shard.ID, isStray bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if isStray {
		s.strays[id] = true
	} else {
		delete(s.strays, id)
	}
}

// deposeStrays makes the unclaimed members step down that the database has elected. Such members exist if the node has
// lost its store, while the database has kept its data. It does not block.
func (s *raftStorage) deposeStrays() {
	s.mu.Lock()
	ids := slices.Sorted(maps.Keys(s.strays))
	s.mu.Unlock()
	if len(ids) == 0 {
		return
	}
	s.host.spawn(func() {
		ctx, cancel := context.WithTimeout(s.host.ctx, time.Duration(sweepTicks)*monitorInterval)
		defer cancel()
		members, _ := s.read(ctx, ids...) // the next sweep tries again
		for i := range members {
			s.deposeStray(ctx, &members[i])
		}
	})
}

func (s *raftStorage) deposeStray(ctx context.Context, st *shard.RaftStatus) {
	if st.Leader != st.Member || s.registry.owner(shardName{s.group.Name, st.Shard}) != nil {
		return
	}
	rec, err := sysrecords.ShardGroup(ctx, s.host.router, s.group.Name)
	if err != nil || rec.State != metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE {
		return
	}
	if d, err := s.host.shardAt(ctx, rec.KeyspaceId, desc.ShardKey(uint32(st.Shard))); err == nil {
		s.stepDown(ctx, d, st)
	}
}

// stepDown passes the leadership from a member without a replica to one that d lists, if the former leads.
func (s *raftStorage) stepDown(ctx context.Context, d *metapb.RangeDescriptor, st *shard.RaftStatus) {
	heir, raft := selfelecting.Heir(d, statusFacts(st)), s.group.raft()
	if heir == nil || raft == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	to := shard.Peer{Member: desc.MemberID(heir), Endpoint: s.host.endpoint(s.group.Name, heir.NodeId)}
	err := raft.Transfer(ctx, st.Shard, to)
	s.host.logger.Info("a member without a replica passes the leadership on",
		"shard", shardName{s.group.Name, st.Shard}, "to", base.NodeID(heir.NodeId), "error", err)
}

// describeMember translates the status of a member. d may be nil.
//
// A position counts the recoveries before its cluster, like an epoch. So it exceeds all positions in earlier clusters.
func describeMember(st *shard.RaftStatus, d *metapb.RangeDescriptor) shard.Status {
	const termBits = 40 // as in shard.Epoch
	out := shard.Status{
		ID:         st.Shard,
		Bytes:      st.Bytes,
		Conditions: st.Conditions,
		Guarantees: shard.Guarantees{Fencing: shard.FencingBuiltIn},
		Usage:      st.Usage,
		Accepted:   shard.Epoch(desc.RecoveriesBefore(base.ReplicaID(st.Member))<<termBits | st.Term),
		Lineage:    st.Cluster,
		Archive:    st.Archive,
		Connection: st.Connection,
	}
	out.Held.Position = shard.Position{Epoch: shard.Epoch(st.LastTerm), Offset: st.LastIndex}
	out.Held.Whole = st.LastIndex > 0
	if d == nil {
		return out
	}
	if st.Cluster != desc.RaftCluster(d) {
		if earlier := desc.RecoveriesBefore(base.ReplicaID(st.Member)); out.Held.Whole && earlier < d.Recovery {
			out.Held.Position.Epoch |= shard.Epoch(earlier << termBits)
		}
		return out
	}
	if out.Held.Whole {
		out.Held.Position.Epoch |= shard.Epoch(d.Recovery << termBits)
	}
	for _, p := range st.Members {
		r := desc.ReplicaOfMember(d, p.Member)
		if r == nil || p.Member == st.Member || st.Leader != st.Member {
			continue
		}
		shouldVote, _ := desc.Votes(r.Role)
		out.Followers = append(out.Followers, shard.Follower{
			Replica:   r.ReplicaId,
			CaughtUp:  p.CaughtUp && (p.Voter || !shouldVote), // a voter counts only once it votes in the database
			BytesLeft: p.BytesLeft,
		})
	}
	return out
}

// statusFacts returns those parts of a status that decide the steps of a member. It returns nil for nil.
func statusFacts(st *shard.RaftStatus) *selfelecting.Status {
	if st == nil {
		return nil
	}
	out := &selfelecting.Status{
		Cluster:    st.Cluster,
		Member:     st.Member,
		Leader:     st.Leader,
		Term:       st.Term,
		Lost:       st.Lost || st.RolledBack,
		RolledBack: st.RolledBack,
	}
	for _, p := range st.Members {
		out.Members = append(out.Members, selfelecting.Progress{Member: p.Member, Voter: p.Voter, CaughtUp: p.CaughtUp})
	}
	slices.SortFunc(out.Members, func(a, b selfelecting.Progress) int { return cmp.Compare(a.Member, b.Member) })
	return out
}
