package agentwire

import (
	"time"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/shard"
)

// This file converts the arguments and results of shard.Raft.

// EncodePeer encodes a peer.
func EncodePeer(p shard.Peer) *agentpb.Peer {
	return &agentpb.Peer{Member: p.Member, Endpoint: p.Endpoint}
}

// DecodePeer reverses EncodePeer.
func DecodePeer(p *agentpb.Peer) shard.Peer {
	return shard.Peer{Member: p.GetMember(), Endpoint: p.GetEndpoint()}
}

// EncodeRaftMember encodes the argument of Start, without its function Notify.
func EncodeRaftMember(m shard.RaftMember) *agentpb.StartMemberRequest {
	return &agentpb.StartMemberRequest{
		Identity: encodeIdentity(m.Identity),
		Mode:     agentpb.StartMode(m.Mode),
		Voters:   ConvertAll(m.Voters, EncodePeer),
		Peers:    ConvertAll(m.Peers, EncodePeer),
		Paused:   m.Paused,
		Stamp:    uint64(m.Stamp),
	}
}

// DecodeRaftMember reverses EncodeRaftMember.
func DecodeRaftMember(m *agentpb.StartMemberRequest) shard.RaftMember {
	return shard.RaftMember{
		Identity: decodeIdentity(m.GetIdentity()),
		Mode:     shard.StartMode(m.GetMode()),
		Voters:   ConvertAll(m.GetVoters(), DecodePeer),
		Peers:    ConvertAll(m.GetPeers(), DecodePeer),
		Paused:   m.GetPaused(),
		Stamp:    shard.Stamp(m.GetStamp()),
	}
}

// EncodeRaftStatus encodes the status of a member.
func EncodeRaftStatus(s shard.RaftStatus) *agentpb.MemberStatus {
	return &agentpb.MemberStatus{
		Identity:   encodeIdentity(s.Identity),
		Leader:     s.Leader,
		Term:       s.Term,
		LastIndex:  s.LastIndex,
		LastTerm:   s.LastTerm,
		Members:    ConvertAll(s.Members, encodeMemberProgress),
		Bytes:      s.Bytes,
		Lost:       s.Lost,
		RolledBack: s.RolledBack,
		Conditions: EncodeConditions(s.Conditions),
		Requests:   s.Usage.Requests,
		CopyMicros: s.Usage.CopyTime.Microseconds(),
		Needs:      convertUses[string](s.Usage.Needs),
		Archive:    EncodeArchive(s.Archive),
		Connection: s.Connection,
	}
}

// DecodeRaftStatus reverses EncodeRaftStatus.
func DecodeRaftStatus(s *agentpb.MemberStatus) shard.RaftStatus {
	return shard.RaftStatus{
		Identity:   decodeIdentity(s.GetIdentity()),
		Leader:     s.GetLeader(),
		Term:       s.GetTerm(),
		LastIndex:  s.GetLastIndex(),
		LastTerm:   s.GetLastTerm(),
		Members:    ConvertAll(s.GetMembers(), decodeMemberProgress),
		Bytes:      s.GetBytes(),
		Lost:       s.GetLost(),
		RolledBack: s.GetRolledBack(),
		Conditions: DecodeConditions(s.GetConditions()),
		Usage: shard.Usage{
			Requests: s.GetRequests(),
			CopyTime: time.Duration(s.GetCopyMicros()) * time.Microsecond,
			Needs:    convertUses[shard.Use](s.GetNeeds()),
		},
		Archive:    decodeArchive(s.GetArchive()),
		Connection: s.GetConnection(),
	}
}

func encodeIdentity(i shard.Identity) *agentpb.Identity {
	return &agentpb.Identity{Shard: uint32(i.Shard), Cluster: i.Cluster, Member: i.Member}
}

func decodeIdentity(i *agentpb.Identity) shard.Identity {
	return shard.Identity{Shard: shard.ID(i.GetShard()), Cluster: i.GetCluster(), Member: i.GetMember()}
}

func encodeMemberProgress(p shard.MemberProgress) *agentpb.MemberProgress {
	return &agentpb.MemberProgress{Member: p.Member, Voter: p.Voter, CaughtUp: p.CaughtUp, BytesLeft: p.BytesLeft}
}

func decodeMemberProgress(p *agentpb.MemberProgress) shard.MemberProgress {
	return shard.MemberProgress{
		Member:    p.GetMember(),
		Voter:     p.GetVoter(),
		CaughtUp:  p.GetCaughtUp(),
		BytesLeft: p.GetBytesLeft(),
	}
}
