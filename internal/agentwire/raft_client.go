package agentwire

import (
	"context"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/shard"
)

// NewRaftClient returns a shard.Raft that sends its calls to an agent. It does not pass on RaftMember.Notify, because
// the agent's notifications arrive through Watch.
func NewRaftClient(client agentpb.AgentClient) shard.Raft { return raftClient{client} }

type raftClient struct{ client agentpb.AgentClient }

// Start implements shard.Raft.
func (r raftClient) Start(ctx context.Context, m shard.RaftMember) error {
	_, err := r.client.StartMember(ctx, EncodeRaftMember(m))
	return err
}

// AddLearner implements shard.Raft.
func (r raftClient) AddLearner(ctx context.Context, id shard.ID, p shard.Peer) error {
	_, err := r.client.AddLearner(ctx, &agentpb.AddLearnerRequest{Shard: uint32(id), Peer: EncodePeer(p)})
	return err
}

// Promote implements shard.Raft.
func (r raftClient) Promote(ctx context.Context, id shard.ID, p shard.Peer) error {
	req := &agentpb.PromoteLearnerRequest{Shard: uint32(id), Peer: EncodePeer(p)}
	_, err := r.client.PromoteLearner(ctx, req)
	return err
}

// Remove implements shard.Raft.
func (r raftClient) Remove(ctx context.Context, id shard.ID, member uint64) error {
	_, err := r.client.RemoveMember(ctx, &agentpb.RemoveMemberRequest{Shard: uint32(id), Member: member})
	return err
}

// Transfer implements shard.Raft.
func (r raftClient) Transfer(ctx context.Context, id shard.ID, to shard.Peer) error {
	req := &agentpb.TransferLeadershipRequest{Shard: uint32(id), To: EncodePeer(to)}
	_, err := r.client.TransferLeadership(ctx, req)
	return err
}

// Delete implements shard.Raft.
func (r raftClient) Delete(ctx context.Context, id shard.ID) error {
	_, err := r.client.DeleteMember(ctx, &agentpb.DeleteMemberRequest{Shard: uint32(id)})
	return err
}

// Status implements shard.Raft.
func (r raftClient) Status(ctx context.Context, ids ...shard.ID) ([]shard.RaftStatus, error) {
	resp, err := r.client.ListMembers(ctx, &agentpb.ListMembersRequest{Shards: EncodeIDs(ids)})
	return ConvertAll(resp.GetMembers(), DecodeRaftStatus), err
}
