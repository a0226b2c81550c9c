package agentclient

import (
	"context"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// Raft returns the agent's database if that elects its own leaders. It returns nil otherwise, and while the agent is
// not attached.
func (a *Client) Raft() shard.Raft {
	if !a.Supports(agentwire.FeatureRaft) {
		return nil
	}
	return raftClient{a.client}
}

// raftClient sends the calls of shard.Raft to an agent.
type raftClient struct{ client agentpb.AgentClient }

// Start implements shard.Raft.
func (r raftClient) Start(ctx context.Context, m shard.RaftMember) error {
	_, err := r.client.StartMember(ctx, agentwire.EncodeRaftMember(m))
	return err
}

// AddLearner implements shard.Raft.
func (r raftClient) AddLearner(ctx context.Context, id shard.ID, p shard.Peer) error {
	_, err := r.client.AddLearner(ctx, &agentpb.AddLearnerRequest{Shard: uint32(id), Peer: agentwire.EncodePeer(p)})
	return err
}

// Promote implements shard.Raft.
func (r raftClient) Promote(ctx context.Context, id shard.ID, p shard.Peer) error {
	req := &agentpb.PromoteLearnerRequest{Shard: uint32(id), Peer: agentwire.EncodePeer(p)}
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
	req := &agentpb.TransferLeadershipRequest{Shard: uint32(id), To: agentwire.EncodePeer(to)}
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
	resp, err := r.client.ListMembers(ctx, &agentpb.ListMembersRequest{Shards: agentwire.EncodeIDs(ids)})
	return agentwire.ConvertAll(resp.GetMembers(), agentwire.DecodeRaftStatus), err
}
