package router

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/txn"
)

// checkCommand returns an error if a command from another node must not enter the log. A committed command that cannot
// be decoded would stop every replica of its range, so all of it is decoded here first. Membership changes are proposed
// only by the leader's own node, as Raft conf changes.
func checkCommand(data []byte) error {
	cmd := &kvpb.Command{}
	if err := proto.Unmarshal(data, cmd); err != nil {
		return refusedCommand(err)
	}
	var err error
	switch body := cmd.Body.(type) {
	case *kvpb.Command_Put:
		err = proto.Unmarshal(body.Put, &pb.PutRequest{})
	case *kvpb.Command_DeleteRange:
		err = proto.Unmarshal(body.DeleteRange, &pb.DeleteRangeRequest{})
	case *kvpb.Command_Txn:
		err = proto.Unmarshal(body.Txn, &pb.TxnRequest{})
	case *kvpb.Command_Compaction:
		err = proto.Unmarshal(body.Compaction, &pb.CompactionRequest{})
	case *kvpb.Command_TxnPrepare:
		err = txn.CheckPart(body.TxnPrepare)
	case *kvpb.Command_PublishDescriptor, *kvpb.Command_PublishDescriptors,
		*kvpb.Command_UnpublishDescriptor, *kvpb.Command_Split, *kvpb.Command_BumpRevision,
		*kvpb.Command_Freeze, *kvpb.Command_Merge, *kvpb.Command_AbortMerge,
		*kvpb.Command_Unfreeze, *kvpb.Command_Subsumed,
		*kvpb.Command_SetShardLeader, *kvpb.Command_ChangeShard, *kvpb.Command_TxnResolve,
		*kvpb.Command_TxnForget, *kvpb.Command_Convert,
		*kvpb.Command_LeaseGrant, *kvpb.Command_LeaseRevoke, *kvpb.Command_LeaseAddSpan,
		*kvpb.Command_LeaseAttach, *kvpb.Command_LeaseDetach:
	case *kvpb.Command_ChangeReplicas:
		err = errors.New("a membership change is proposed on the leader's node only")
	case nil:
		err = errors.New("a command that this version does not know")
	default:
		err = fmt.Errorf("a %T is not proposed for other nodes", body)
	}
	if err != nil {
		return refusedCommand(err)
	}
	return nil
}

func refusedCommand(cause error) error {
	return status.Error(codes.InvalidArgument, "command not proposed: "+cause.Error())
}

// newResponse returns an empty response to a command.
func newResponse(cmd *kvpb.Command) (proto.Message, error) {
	switch cmd.Body.(type) {
	case *kvpb.Command_Put:
		return &pb.PutResponse{}, nil
	case *kvpb.Command_DeleteRange:
		return &pb.DeleteRangeResponse{}, nil
	case *kvpb.Command_Txn:
		return &pb.TxnResponse{}, nil
	case *kvpb.Command_Compaction:
		return &pb.CompactionResponse{}, nil
	case *kvpb.Command_PublishDescriptors:
		return &kvpb.PublishDescriptorsResponse{}, nil
	case *kvpb.Command_PublishDescriptor:
		return &kvpb.PublishDescriptorResponse{}, nil
	case *kvpb.Command_UnpublishDescriptor:
		return &kvpb.UnpublishDescriptorResponse{}, nil
	case *kvpb.Command_SetShardLeader:
		return &kvpb.SetShardLeaderResponse{}, nil
	case *kvpb.Command_ChangeShard:
		return &kvpb.ChangeShardResponse{}, nil
	case *kvpb.Command_Split:
		return &kvpb.SplitResponse{}, nil
	case *kvpb.Command_Freeze:
		return &kvpb.FreezeResponse{}, nil
	case *kvpb.Command_Merge:
		return &kvpb.MergeResponse{}, nil
	case *kvpb.Command_AbortMerge:
		return &kvpb.AbortMergeResponse{}, nil
	case *kvpb.Command_Unfreeze:
		return &kvpb.UnfreezeResponse{}, nil
	case *kvpb.Command_Subsumed:
		return &kvpb.SubsumedResponse{}, nil
	case *kvpb.Command_BumpRevision:
		return &kvpb.BumpRevisionResponse{}, nil
	case *kvpb.Command_LeaseGrant:
		return &kvpb.LeaseGrantResponse{}, nil
	case *kvpb.Command_LeaseRevoke:
		return &kvpb.LeaseRevokeResponse{}, nil
	case *kvpb.Command_LeaseAddSpan:
		return &kvpb.LeaseAddSpanResponse{}, nil
	case *kvpb.Command_LeaseAttach:
		return &kvpb.LeaseAttachResponse{}, nil
	case *kvpb.Command_LeaseDetach:
		return &kvpb.LeaseDetachResponse{}, nil
	case *kvpb.Command_TxnPrepare:
		return &kvpb.TxnPrepareResponse{}, nil
	case *kvpb.Command_TxnResolve:
		return &kvpb.TxnResolveResponse{}, nil
	case *kvpb.Command_Convert:
		return &kvpb.ConvertResponse{}, nil
	case *kvpb.Command_TxnForget:
		return &kvpb.TxnForgetResponse{}, nil
	}
	return nil, fmt.Errorf("a command of type %T has no response", cmd.Body)
}
