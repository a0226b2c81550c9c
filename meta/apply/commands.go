package apply

import (
	"errors"
	"fmt"
	"reflect"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/kvpb"
)

// This file describes each Raft command once, for the replicas that apply it and for the nodes that forward it.

// commandKind describes one case of kvpb.Command's body.
type commandKind struct {
	// apply executes the command. An error stops the store, so apply rejects a command with refused.
	apply func(*pass, input) (cmdResult, error)
	// response returns an empty response. It is nil if only the leader's own node may propose the command.
	response func() proto.Message
	// check, if set, validates a command from another node before it enters the log.
	check func(*kvpb.Command) error

	confChange  bool // the command is proposed as a Raft conf change
	whileFrozen bool // a range that is frozen for a merge accepts the command
	onShard     shardRule
}

// shardRule determines whether the range of a shard, which holds no keys, accepts a command.
type shardRule uint8

const (
	forbidden shardRule = iota
	allowed
	allowedIfPartitioned
	allowedInCut // see pass.checkCut
)

// input is a command together with what its log entry adds.
type input struct {
	*kvpb.Command
	change       *raftpb.ConfChangeV2 // nil unless the entry is a conf change
	proposedHere bool                 // this node proposed the command, and so needs the response
}

// commandKinds has all commands, by the type of their body. It is never modified.
var commandKinds = map[reflect.Type]*commandKind{
	// Keys and revisions.
	reflect.TypeFor[*kvpb.Command_Put](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.evaluate(c.Command, c.proposedHere) },
		response: empty[pb.PutResponse],
		check:    func(c *kvpb.Command) error { return proto.Unmarshal(c.GetPut(), &pb.PutRequest{}) },
	},
	reflect.TypeFor[*kvpb.Command_DeleteRange](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.evaluate(c.Command, c.proposedHere) },
		response: empty[pb.DeleteRangeResponse],
		check:    func(c *kvpb.Command) error { return proto.Unmarshal(c.GetDeleteRange(), &pb.DeleteRangeRequest{}) },
	},
	reflect.TypeFor[*kvpb.Command_Txn](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.evaluate(c.Command, c.proposedHere) },
		response: empty[pb.TxnResponse],
		check:    func(c *kvpb.Command) error { return proto.Unmarshal(c.GetTxn(), &pb.TxnRequest{}) },
	},
	reflect.TypeFor[*kvpb.Command_Compaction](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.evaluate(c.Command, c.proposedHere) },
		response: empty[pb.CompactionResponse],
		check:    func(c *kvpb.Command) error { return proto.Unmarshal(c.GetCompaction(), &pb.CompactionRequest{}) },
	},
	reflect.TypeFor[*kvpb.Command_ContinueDelete](): {
		apply: func(p *pass, c input) (cmdResult, error) {
			return p.continueDelete(c.Command, c.GetContinueDelete())
		},
	},
	reflect.TypeFor[*kvpb.Command_BumpRevision](): {
		apply: func(p *pass, c input) (cmdResult, error) {
			return p.bumpRevision(c.GetBumpRevision(), c.NowMicros)
		},
		response: empty[kvpb.BumpRevisionResponse],
	},
	reflect.TypeFor[*kvpb.Command_Convert](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.convert(c.GetConvert()) },
		response: empty[kvpb.ConvertResponse],
	},

	// Transactions over ranges.
	reflect.TypeFor[*kvpb.Command_TxnPrepare](): { // prepare itself decides whether the range takes part
		apply: func(p *pass, c input) (cmdResult, error) {
			return p.prepare(c.GetTxnPrepare(), c.Command, c.proposedHere)
		},
		response:    empty[kvpb.TxnPrepareResponse],
		check:       func(c *kvpb.Command) error { return checkPart(c.GetTxnPrepare()) },
		whileFrozen: true,
		onShard:     allowed,
	},
	reflect.TypeFor[*kvpb.Command_TxnResolve](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.resolve(c.GetTxnResolve(), c.Command) },
		response: empty[kvpb.TxnResolveResponse],
	},
	reflect.TypeFor[*kvpb.Command_TxnForget](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.forget(c.GetTxnForget()) },
		response: empty[kvpb.TxnForgetResponse],
	},

	// Client leases.
	reflect.TypeFor[*kvpb.Command_LeaseGrant](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.leaseGrant(c.GetLeaseGrant()) },
		response: empty[kvpb.LeaseGrantResponse],
	},
	reflect.TypeFor[*kvpb.Command_LeaseRevoke](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.leaseRevoke(c.GetLeaseRevoke(), c.Command) },
		response: empty[kvpb.LeaseRevokeResponse],
	},
	reflect.TypeFor[*kvpb.Command_LeaseAddSpan](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.leaseAddSpan(c.GetLeaseAddSpan()) },
		response: empty[kvpb.LeaseAddSpanResponse],
	},
	reflect.TypeFor[*kvpb.Command_LeaseAttach](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.leaseAttach(c.GetLeaseAttach()) },
		response: empty[kvpb.LeaseAttachResponse],
	},
	reflect.TypeFor[*kvpb.Command_LeaseDetach](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.leaseDetach(c.GetLeaseDetach(), c.Command) },
		response: empty[kvpb.LeaseDetachResponse],
	},
	reflect.TypeFor[*kvpb.Command_LeaseConfine](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.leaseConfine(c.GetLeaseConfine(), c.Command) },
		response: empty[kvpb.LeaseConfineResponse],
	},
	reflect.TypeFor[*kvpb.Command_LeaseCheckpoint](): {
		apply: func(p *pass, c input) (cmdResult, error) { return p.leaseCheckpoint(c.GetLeaseCheckpoint()) },
	},

	// Moves, splits and merges.
	reflect.TypeFor[*kvpb.Command_ChangeReplicas](): {
		apply: func(p *pass, c input) (cmdResult, error) {
			return p.changeReplicas(c.GetChangeReplicas(), c.change)
		},
		check:      func(*kvpb.Command) error { return errForwardedChange },
		confChange: true,
		onShard:    allowed,
	},
	reflect.TypeFor[*kvpb.Command_Split](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.split(c.GetSplit()) },
		response: empty[kvpb.SplitResponse],
		onShard:  allowedInCut,
	},
	reflect.TypeFor[*kvpb.Command_Freeze](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.freeze(c.GetFreeze()) },
		response: empty[kvpb.FreezeResponse],
		onShard:  allowedInCut,
	},
	reflect.TypeFor[*kvpb.Command_Merge](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.merge(c.GetMerge()) },
		response: empty[kvpb.MergeResponse],
		onShard:  allowedInCut,
	},
	reflect.TypeFor[*kvpb.Command_AbortMerge](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.abortMerge(c.GetAbortMerge()) },
		response: empty[kvpb.AbortMergeResponse],
		onShard:  allowedIfPartitioned,
	},
	reflect.TypeFor[*kvpb.Command_Unfreeze](): {
		apply:       func(p *pass, c input) (cmdResult, error) { return p.unfreeze(c.GetUnfreeze()) },
		response:    empty[kvpb.UnfreezeResponse],
		whileFrozen: true,
		onShard:     allowedIfPartitioned,
	},
	reflect.TypeFor[*kvpb.Command_Subsumed](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.finishMerge(c.GetSubsumed()) },
		response: empty[kvpb.SubsumedResponse],
		onShard:  allowedIfPartitioned,
	},

	// The index.
	reflect.TypeFor[*kvpb.Command_PublishDescriptor](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.publish(c.GetPublishDescriptor(), c.Command) },
		response: empty[kvpb.PublishDescriptorResponse],
	},
	reflect.TypeFor[*kvpb.Command_PublishDescriptors](): {
		apply: func(p *pass, c input) (cmdResult, error) {
			return p.publishAll(c.GetPublishDescriptors(), c.Command)
		},
		response: empty[kvpb.PublishDescriptorsResponse],
	},
	reflect.TypeFor[*kvpb.Command_UnpublishDescriptor](): {
		apply: func(p *pass, c input) (cmdResult, error) {
			return p.unpublish(c.GetUnpublishDescriptor(), c.Command)
		},
		response: empty[kvpb.UnpublishDescriptorResponse],
	},

	// Shards.
	reflect.TypeFor[*kvpb.Command_SetShardLeader](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.setShardLeader(c.GetSetShardLeader()) },
		response: empty[kvpb.SetShardLeaderResponse],
		onShard:  allowed,
	},
	reflect.TypeFor[*kvpb.Command_ChangeShard](): {
		apply:    func(p *pass, c input) (cmdResult, error) { return p.changeShard(c.GetChangeShard()) },
		response: empty[kvpb.ChangeShardResponse],
		onShard:  allowed,
	},
	reflect.TypeFor[*kvpb.Command_ChangeCopies](): {
		apply:   func(p *pass, c input) (cmdResult, error) { return p.changeCopies(c.GetChangeCopies()) },
		onShard: allowed,
	},
}

// unknownKind stands for the commands of newer versions, which have no body when this version decodes them.
var unknownKind = &commandKind{
	apply:   func(*pass, input) (cmdResult, error) { return cmdResult{}, errUnknown },
	check:   func(*kvpb.Command) error { return errors.New("a command that this version does not know") },
	onShard: allowed,
}

var errForwardedChange = errors.New("a membership change is proposed on the leader's node only")

// CheckCommand returns an error if a command from another node must not enter the log. A committed command that cannot
// be decoded would stop every replica of its range, so all of it is decoded here first. Membership changes are proposed
// only by the leader's own node, as Raft conf changes.
func CheckCommand(data []byte) error {
	cmd := &kvpb.Command{}
	if err := proto.Unmarshal(data, cmd); err != nil {
		return err
	}
	kind := kindOf(cmd)
	if kind.check != nil {
		if err := kind.check(cmd); err != nil {
			return err
		}
	}
	if kind.response == nil {
		return fmt.Errorf("a %T is not proposed for other nodes", cmd.Body)
	}
	return nil
}

// NewResponse returns an empty response to a command that is forwarded to another node.
func NewResponse(cmd *kvpb.Command) (proto.Message, error) {
	kind := kindOf(cmd)
	if kind.response == nil {
		return nil, fmt.Errorf("a command of type %T has no response", cmd.Body)
	}
	return kind.response(), nil
}

func kindOf(cmd *kvpb.Command) *commandKind {
	if kind, ok := commandKinds[reflect.TypeOf(cmd.Body)]; ok {
		return kind
	}
	return unknownKind
}

// empty returns a new message of type M.
func empty[M any, P interface {
	*M
	proto.Message
}]() proto.Message {
	return P(new(M))
}

// checkPart returns an error unless the part of a TxnPrepare from another node can be evaluated.
func checkPart(c *kvpb.TxnPrepare) error {
	part := &pb.TxnRequest{}
	if err := proto.Unmarshal(c.Part, part); err != nil {
		return err
	}
	for _, op := range part.Success {
		if _, nested := op.Request.(*pb.RequestOp_RequestTxn); nested {
			return errors.New("the part of a transaction contains another one")
		}
	}
	return nil
}
