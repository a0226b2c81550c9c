package agent

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// This file passes the node's calls to a shard.Raft.

// ServeRaft is like Serve, for a database that elects its own leaders. Such a database needs no lease.
func ServeRaft(ctx context.Context, socket string, r shard.Raft) error {
	return ServeRaftShared(ctx, socket, -1, r)
}

// ServeRaftShared is like ServeShared, for a database that elects its own leaders.
func ServeRaftShared(ctx context.Context, socket string, gid int, r shard.Raft) error {
	return (&server{raft: r, database: r}).serve(ctx, socket, gid)
}

// checkKind refuses the calls of shard.Storage if the database is a shard.Raft, and the reverse.
func (a *server) checkKind(method string) error {
	switch method {
	case agentpb.Agent_Fence_FullMethodName, agentpb.Agent_Follow_FullMethodName, agentpb.Agent_Lead_FullMethodName,
		agentpb.Agent_Confirm_FullMethodName, agentpb.Agent_Yield_FullMethodName, agentpb.Agent_Drop_FullMethodName,
		agentpb.Agent_Status_FullMethodName:
		if a.storage == nil {
			return status.Error(codes.Unimplemented, "the database elects its own leaders")
		}
	case agentpb.Agent_StartMember_FullMethodName, agentpb.Agent_AddLearner_FullMethodName,
		agentpb.Agent_PromoteLearner_FullMethodName, agentpb.Agent_RemoveMember_FullMethodName,
		agentpb.Agent_TransferLeadership_FullMethodName, agentpb.Agent_DeleteMember_FullMethodName,
		agentpb.Agent_ListMembers_FullMethodName:
		if a.raft == nil {
			return status.Error(codes.Unimplemented, "the database does not elect its own leaders")
		}
	}
	return nil
}

// StartMember implements agentpb.AgentServer.
func (a *server) StartMember(
	ctx context.Context, req *agentpb.StartMemberRequest,
) (*agentpb.StartMemberResponse, error) {
	m := agentwire.DecodeRaftMember(req)
	m.Notify = a.notifier(m.Shard)
	return &agentpb.StartMemberResponse{}, a.raft.Start(ctx, m)
}

// AddLearner implements agentpb.AgentServer.
func (a *server) AddLearner(ctx context.Context, req *agentpb.AddLearnerRequest) (*agentpb.AddLearnerResponse, error) {
	return &agentpb.AddLearnerResponse{}, a.raft.AddLearner(ctx, shard.ID(req.Shard), agentwire.DecodePeer(req.Peer))
}

// PromoteLearner implements agentpb.AgentServer.
func (a *server) PromoteLearner(
	ctx context.Context, req *agentpb.PromoteLearnerRequest,
) (*agentpb.PromoteLearnerResponse, error) {
	return &agentpb.PromoteLearnerResponse{}, a.raft.Promote(ctx, shard.ID(req.Shard), agentwire.DecodePeer(req.Peer))
}

// RemoveMember implements agentpb.AgentServer.
func (a *server) RemoveMember(
	ctx context.Context, req *agentpb.RemoveMemberRequest,
) (*agentpb.RemoveMemberResponse, error) {
	return &agentpb.RemoveMemberResponse{}, a.raft.Remove(ctx, shard.ID(req.Shard), req.Member)
}

// TransferLeadership implements agentpb.AgentServer.
func (a *server) TransferLeadership(
	ctx context.Context, req *agentpb.TransferLeadershipRequest,
) (*agentpb.TransferLeadershipResponse, error) {
	err := a.raft.Transfer(ctx, shard.ID(req.Shard), agentwire.DecodePeer(req.To))
	return &agentpb.TransferLeadershipResponse{}, err
}

// DeleteMember implements agentpb.AgentServer.
func (a *server) DeleteMember(
	ctx context.Context, req *agentpb.DeleteMemberRequest,
) (*agentpb.DeleteMemberResponse, error) {
	return &agentpb.DeleteMemberResponse{}, a.raft.Delete(ctx, shard.ID(req.Shard))
}

// ListMembers implements agentpb.AgentServer.
func (a *server) ListMembers(
	ctx context.Context, req *agentpb.ListMembersRequest,
) (*agentpb.ListMembersResponse, error) {
	all, err := a.raft.Status(ctx, agentwire.DecodeIDs(req.Shards)...)
	return &agentpb.ListMembersResponse{Members: agentwire.ConvertAll(all, agentwire.EncodeRaftStatus)}, err
}
