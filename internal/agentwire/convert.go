// Package agentwire contains what both ends of the agent protocol share: its constants, the encoding of the types of
// package shard, and the table of the copies that may serve clients (Rights). docs/how-to/agents.md describes the
// protocol.
package agentwire

import (
	"time"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// WindowBytes is the window of flow control on both sides. With a fixed window, gRPC sends no ping after each call to
// estimate the bandwidth, which would double the wake-ups of an idle node and its agent.
const WindowBytes = 4 << 20

// Constants of the protocol.
const (
	Version            = 2
	FeatureThrottle    = "throttle"
	FeatureSupervise   = "supervise"
	FeatureReplace     = "replace"
	FeatureConfigure   = "configure"
	FeatureSplit       = "split"
	FeatureBackup      = "backup"
	FeatureStamp       = "stamp"
	FeatureKeep        = "keep"
	FeatureSalvage     = "salvage"
	FeatureCredentials = "credentials"
	FeatureDeclare     = "declare"
	FeatureDrill       = "drill"
	FeatureVitals      = "vitals"
	FeatureCheck       = "check"
	FeatureDescribe    = "describe"
	FeatureRaft        = "raft"
	FeatureRoutes      = "routes"
	FeatureInSync      = string(shard.InSync)
	FeatureUpstream    = string(shard.Upstream)
	FeatureRecovery    = string(shard.Recovery)
	FeatureDataless    = string(shard.Dataless)
	SessionHeader      = "cairn-session"
)

// EncodePosition encodes a position.
func EncodePosition(p shard.Position) *metapb.ShardPosition {
	return &metapb.ShardPosition{Epoch: uint64(p.Epoch), Offset: p.Offset}
}

// DecodePosition reverses EncodePosition. Like all decoders, it accepts nil.
func DecodePosition(p *metapb.ShardPosition) shard.Position {
	return shard.Position{Epoch: shard.Epoch(p.GetEpoch()), Offset: p.GetOffset()}
}

// EncodeHeld encodes the answer to Fence.
func EncodeHeld(h shard.Held) *agentpb.Held {
	return &agentpb.Held{
		Position:        EncodePosition(h.Position),
		Whole:           h.Whole,
		Missing:         h.Missing,
		CannotCreate:    h.Origin.CannotCreate,
		Heard:           EncodePosition(h.Async.Heard),
		History:         h.Origin.History,
		LeadDelayMicros: h.Candidacy.LeadDelay.Microseconds(),
		Stamp:           uint64(h.Candidacy.Stamp),
		RolledBack:      h.Async.RolledBack,
	}
}

// DecodeHeld reverses EncodeHeld.
func DecodeHeld(h *agentpb.Held) shard.Held {
	return shard.Held{
		Position: DecodePosition(h.GetPosition()),
		Whole:    h.GetWhole(),
		Missing:  h.GetMissing(),
		Origin:   shard.Origin{CannotCreate: h.GetCannotCreate(), History: h.GetHistory()},
		Async:    shard.AsyncHeld{Heard: DecodePosition(h.GetHeard()), RolledBack: h.GetRolledBack()},
		Candidacy: shard.Candidacy{
			LeadDelay: time.Duration(h.GetLeadDelayMicros()) * time.Microsecond,
			Stamp:     shard.Stamp(h.GetStamp()),
		},
	}
}

// EncodeStamps encodes the result of AdvanceStamps.
func EncodeStamps(stamps map[shard.ID]shard.Stamp) *agentpb.AdvanceStampsResponse {
	resp := &agentpb.AdvanceStampsResponse{Stamps: make(map[uint32]uint64, len(stamps))}
	for id, stamp := range stamps {
		resp.Stamps[uint32(id)] = uint64(stamp)
	}
	return resp
}

// DecodeStamps reverses EncodeStamps.
func DecodeStamps(resp *agentpb.AdvanceStampsResponse) map[shard.ID]shard.Stamp {
	stamps := make(map[shard.ID]shard.Stamp, len(resp.GetStamps()))
	for id, stamp := range resp.GetStamps() {
		stamps[shard.ID(id)] = shard.Stamp(stamp)
	}
	return stamps
}

// EncodeMember encodes a member.
func EncodeMember(m shard.Member) *agentpb.Member {
	return &agentpb.Member{
		Replica:  m.Replica,
		Node:     m.Node,
		Endpoint: m.Endpoint,
		Voter:    m.Voter,
		Joining:  m.Joining,
		Leaving:  m.Leaving,
		Observer: m.Observer,
	}
}

// DecodeMember reverses EncodeMember.
func DecodeMember(m *agentpb.Member) shard.Member {
	return shard.Member{
		Replica:  m.GetReplica(),
		Node:     m.GetNode(),
		Endpoint: m.GetEndpoint(),
		Voter:    m.GetVoter(),
		Joining:  m.GetJoining(),
		Leaving:  m.GetLeaving(),
		Observer: m.GetObserver(),
	}
}

// EncodeCopy encodes a shard.Copy, except for its function fields.
func EncodeCopy(c shard.Copy) *agentpb.Copy {
	return &agentpb.Copy{
		Group:      c.Group,
		Shard:      uint32(c.ID),
		Replica:    c.Replica,
		Epoch:      uint64(c.Epoch),
		History:    c.Server.History,
		Leader:     EncodeMember(c.Leader),
		Members:    ConvertAll(c.Members, EncodeMember),
		Generation: c.Generation,
		Lost:       c.Lost,
		Stamp:      uint64(c.Stamp),
		Async:      c.Mode.Async,
		All:        c.Mode.All,
		Upstream:   c.Mode.Upstream,
		GroupId:    c.GroupID,
		Partition:  metapb.ShardPartition(c.Keys.Partition),
		Start:      []byte(c.Keys.Span.Start),
		End:        []byte(c.Keys.Span.End),
		Slot:       c.Server.Slot,
	}
}

// DecodeCopy reverses EncodeCopy.
func DecodeCopy(c *agentpb.Copy) shard.Copy {
	return shard.Copy{
		Group:      c.GetGroup(),
		ID:         shard.ID(c.GetShard()),
		Replica:    c.GetReplica(),
		Epoch:      shard.Epoch(c.GetEpoch()),
		Server:     shard.ServerInfo{History: c.GetHistory(), Slot: c.GetSlot()},
		Leader:     DecodeMember(c.GetLeader()),
		Members:    ConvertAll(c.GetMembers(), DecodeMember),
		Generation: c.GetGeneration(),
		Lost:       c.GetLost(),
		Stamp:      shard.Stamp(c.GetStamp()),
		Mode:       shard.Mode{Async: c.GetAsync(), All: c.GetAll(), Upstream: c.GetUpstream()},
		GroupID:    c.GetGroupId(),
		Keys:       shard.Keys{Partition: shard.Partition(c.GetPartition()), Span: DecodeSpan(c)},
	}
}

// EncodeStatus encodes the status of a copy.
func EncodeStatus(s shard.Status) *agentpb.CopyStatus {
	return &agentpb.CopyStatus{
		Shard:             uint32(s.ID),
		Held:              EncodeHeld(s.Held),
		Bytes:             s.Bytes,
		Accepted:          uint64(s.Accepted),
		Lineage:           s.Lineage,
		Start:             []byte(s.Span.Start),
		End:               []byte(s.Span.End),
		Requests:          s.Usage.Requests,
		CopyMicros:        s.Usage.CopyTime.Microseconds(),
		Conditions:        EncodeConditions(s.Conditions),
		Needs:             convertUses[string](s.Usage.Needs),
		Guarantees:        EncodeGuarantees(s.Guarantees),
		SetAside:          s.Divergence.SetAside,
		Loss:              s.Divergence.Loss,
		Reconciled:        uint64(s.Divergence.Reconciled),
		FollowersOutdated: s.FollowersOutdated,
		Archive:           EncodeArchive(s.Archive),
		Connection:        s.Connection,
		Owns:              s.Owns,
		UpstreamRunning:   s.Upstream.Running,
		UpstreamShutDown:  s.Upstream.ShutDown,
		Followers: ConvertAll(s.Followers, func(f shard.Follower) *agentpb.Follower {
			return &agentpb.Follower{
				Replica:        f.Replica,
				CaughtUp:       f.CaughtUp,
				BytesLeft:      f.BytesLeft,
				BytesUnapplied: f.BytesUnapplied,
				Stalled:        f.Stalled,
			}
		}),
	}
}

// DecodeStatus reverses EncodeStatus.
func DecodeStatus(s *agentpb.CopyStatus) shard.Status {
	return shard.Status{
		ID:                shard.ID(s.GetShard()),
		Held:              DecodeHeld(s.GetHeld()),
		Bytes:             s.GetBytes(),
		Accepted:          shard.Epoch(s.GetAccepted()),
		Lineage:           s.GetLineage(),
		Span:              DecodeSpan(s),
		Conditions:        DecodeConditions(s.GetConditions()),
		Guarantees:        decodeGuarantees(s.GetGuarantees()),
		Archive:           decodeArchive(s.GetArchive()),
		Connection:        s.GetConnection(),
		Owns:              s.GetOwns(),
		FollowersOutdated: s.GetFollowersOutdated(),
		Usage: shard.Usage{
			Requests: s.GetRequests(),
			CopyTime: time.Duration(s.GetCopyMicros()) * time.Microsecond,
			Needs:    convertUses[shard.Use](s.GetNeeds()),
		},
		Divergence: shard.Divergence{
			SetAside:   s.GetSetAside(),
			Loss:       s.GetLoss(),
			Reconciled: shard.Epoch(s.GetReconciled()),
		},
		Upstream: shard.UpstreamStatus{Running: s.GetUpstreamRunning(), ShutDown: s.GetUpstreamShutDown()},
		Followers: ConvertAll(s.GetFollowers(), func(f *agentpb.Follower) shard.Follower {
			return shard.Follower{
				Replica: f.GetReplica(), CaughtUp: f.GetCaughtUp(), BytesLeft: f.GetBytesLeft(),
				BytesUnapplied: f.GetBytesUnapplied(),
				Stalled:        f.GetStalled(),
			}
		}),
	}
}

// EncodeIDs encodes a list of shards.
func EncodeIDs(ids []shard.ID) []uint32 {
	return ConvertAll(ids, func(id shard.ID) uint32 { return uint32(id) })
}

// DecodeIDs reverses EncodeIDs.
func DecodeIDs(ids []uint32) []shard.ID {
	return ConvertAll(ids, func(id uint32) shard.ID { return shard.ID(id) })
}

// ConvertAll converts the elements of a slice.
func ConvertAll[A, B any](in []A, convert func(A) B) (out []B) {
	for _, a := range in {
		out = append(out, convert(a))
	}
	return out
}

// EncodeConfig encodes a configuration.
func EncodeConfig(c shard.Config) *agentpb.Config {
	return &agentpb.Config{
		Version:       c.Version,
		Settings:      c.Settings,
		Features:      c.Features,
		DeferRestarts: c.DeferRestarts,
	}
}

// DecodeConfig reverses EncodeConfig.
func DecodeConfig(c *agentpb.Config) shard.Config {
	return shard.Config{
		Version:       c.GetVersion(),
		Settings:      c.GetSettings(),
		Features:      c.GetFeatures(),
		DeferRestarts: c.GetDeferRestarts(),
	}
}

// EncodeVerification returns the message for v.
func EncodeVerification(v shard.Verification) *agentpb.VerifyResponse {
	m := &agentpb.VerifyResponse{
		Differences: v.Differences,
		Computed:    v.Computed,
		Refusal:     v.Refusal,
		Features:    v.Features,
		Problem:     v.Problem,
	}
	for _, id := range v.HandOver {
		m.HandOver = append(m.HandOver, uint32(id))
	}
	return m
}

// DecodeVerification is the inverse of EncodeVerification.
func DecodeVerification(m *agentpb.VerifyResponse) shard.Verification {
	v := shard.Verification{
		Differences: m.Differences,
		Computed:    m.Computed,
		Refusal:     m.Refusal,
		Features:    m.Features,
		Problem:     m.Problem,
	}
	for _, id := range m.HandOver {
		v.HandOver = append(v.HandOver, shard.ID(id))
	}
	return v
}
