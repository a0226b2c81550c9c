// Package adapter lets Cairn manage groups of hashicorp/raft. It knows nothing of the data, so another database can
// copy it unchanged, together with package multiraft.
package adapter

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/cairndb/cairn/examples/raftkv/multiraft"
	"github.com/cairndb/cairn/shard"
)

// Adapter implements shard.Raft.
type Adapter struct {
	Host  *multiraft.Host
	locks [64]sync.Mutex // serialize the calls that create or remove the member of a shard
}

// Start implements shard.Raft.
func (a *Adapter) Start(ctx context.Context, spec shard.RaftMember) (err error) {
	defer a.lock(spec.Shard).Unlock()
	name := multiraft.Name{Shard: uint32(spec.Shard), Cluster: spec.Cluster, Member: spec.Member}
	var voters []raft.Server
	for _, p := range spec.Voters {
		id, address := name.Peer(p.Member, p.Endpoint)
		voters = append(voters, raft.Server{ID: id, Address: address})
	}
	switch m := a.Host.Member(name.Shard); {
	case ctx.Err() != nil: // Cairn may have made later calls
		err = ctx.Err()
	case m == nil, m.Name != name && spec.Mode == shard.Recover:
		err = a.Host.Create(name, voters)
	case m.Name != name:
		err = fmt.Errorf("shard %d still has member %d on this node", name.Shard, m.Name.Member)
	case m.State() == raft.Shutdown:
		err = a.Host.Run(name.Shard)
	}
	if err != nil {
		return err
	}
	transport := a.Host.Member(name.Shard).Transport
	transport.OnChange.Store(&spec.Notify)
	for _, p := range spec.Peers {
		transport.SetEndpoint(p.Member, p.Endpoint)
	}
	return a.admit(spec)
}

// AddLearner implements shard.Raft. Like Promote and Remove, it commits an entry even if nothing changes.
func (a *Adapter) AddLearner(ctx context.Context, id shard.ID, p shard.Peer) error {
	return a.change(ctx, id, p, func(r *raft.Raft, peer raft.ServerID, address raft.ServerAddress) raft.Future {
		return r.AddNonvoter(peer, address, 0 /* prevIndex */, 0 /* timeout */)
	})
}

// Promote implements shard.Raft.
func (a *Adapter) Promote(ctx context.Context, id shard.ID, p shard.Peer) error {
	return a.change(ctx, id, p, func(r *raft.Raft, peer raft.ServerID, address raft.ServerAddress) raft.Future {
		return r.AddVoter(peer, address, 0 /* prevIndex */, 0 /* timeout */)
	})
}

// Remove implements shard.Raft.
func (a *Adapter) Remove(ctx context.Context, id shard.ID, member uint64) error {
	p := shard.Peer{Member: member}
	return a.change(ctx, id, p, func(r *raft.Raft, peer raft.ServerID, _ raft.ServerAddress) raft.Future {
		return r.RemoveServer(peer, 0 /* prevIndex */, 0 /* timeout */)
	})
}

// Transfer implements shard.Raft.
func (a *Adapter) Transfer(ctx context.Context, id shard.ID, to shard.Peer) error {
	return a.change(ctx, id, to, (*raft.Raft).LeadershipTransferToServer)
}

// Delete implements shard.Raft.
func (a *Adapter) Delete(ctx context.Context, id shard.ID) error {
	defer a.lock(id).Unlock()
	if err := ctx.Err(); err != nil {
		return err
	}
	return a.Host.Delete(uint32(id))
}

// Status implements shard.Raft.
func (a *Adapter) Status(_ context.Context, ids ...shard.ID) (all []shard.RaftStatus, _ error) {
	for id, m := range a.Host.Members() {
		if len(ids) == 0 || slices.Contains(ids, shard.ID(id)) {
			all = append(all, status(m))
		}
	}
	return all, nil
}

func (a *Adapter) lock(id shard.ID) *sync.Mutex {
	mu := &a.locks[int(id)%len(a.locks)]
	mu.Lock()
	return mu
}

// call is a method of the library that concerns one peer, and fails unless the member leads.
type call func(*raft.Raft, raft.ServerID, raft.ServerAddress) raft.Future

// change makes a call, and waits for its result until ctx ends. The library takes no context.
func (a *Adapter) change(ctx context.Context, id shard.ID, p shard.Peer, f call) error {
	m := a.Host.Member(uint32(id))
	if m == nil {
		return fmt.Errorf("shard %d has no member on this node", id)
	}
	peer, address := m.Name.Peer(p.Member, p.Endpoint)
	done := make(chan error, 1)
	go func() {
		done <- f(m.Raft, peer, address).Error()
		m.Transport.Notify()
	}()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

func status(m *multiraft.Member) shard.RaftStatus {
	stats := m.Stats()
	st := shard.RaftStatus{
		Identity:  shard.Identity{Shard: shard.ID(m.Name.Shard), Cluster: m.Name.Cluster, Member: m.Name.Member},
		Term:      m.CurrentTerm(),
		LastIndex: m.LastIndex(),
		LastTerm:  max(number(stats["last_log_term"]), number(stats["last_snapshot_term"])),
		Bytes:     m.FSM.Bytes(),
	}
	// A candidate may still know the leader of an earlier term. If the term has changed, the leader may be a later one.
	isCandidate := m.State() == raft.Candidate
	if _, leader := m.LeaderWithID(); !isCandidate && m.CurrentTerm() == st.Term {
		st.Leader = number(leader)
	}
	if m.State() == raft.Shutdown {
		st.RolledBack = m.IsRolledBack()
		st.Conditions = shard.Failed("the member has stopped")
	}
	if st.Leader != st.Member {
		return st
	}
	for _, s := range m.GetConfiguration().Configuration().Servers {
		st.Members = append(st.Members, shard.MemberProgress{
			Member:   number(s.ID),
			Voter:    s.Suffrage == raft.Voter,
			CaughtUp: m.Transport.CaughtUp(s.ID, st.Term),
		})
	}
	return st
}

// number returns 0 for an empty string.
func number[S ~string](s S) uint64 {
	n, _ := strconv.ParseUint(string(s), 10, 64)
	return n
}
