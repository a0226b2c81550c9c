package store

import (
	"fmt"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
)

// Field numbers of kvpb.RaftFrame and RaftMessage. Frames are encoded field by field into one buffer, so that the
// data of an entry is copied only once. TestFrameEncodingMatchesProtobuf compares the numbers with range.proto.
const (
	fieldMessages      = 1
	fieldRange         = 1
	fieldFromReplica   = 2
	fieldToReplica     = 3
	fieldRaft          = 4
	fieldStaleReplica  = 5
	fieldFortification = 6
	fieldCommit        = 7
)

// appendRaftMessage appends m to the frame. It fails if an entry was damaged on this node. Followers would refuse that
// entry every time, so the range can only continue under another leader.
func appendRaftMessage(frame []byte, m *raftgroup.Message) ([]byte, error) {
	for _, e := range m.Raft.GetEntries() {
		if err := raftgroup.VerifyEntry(e); err != nil {
			return nil, &base.Corruption{Where: fmt.Sprintf("%s: entry %d", m.Range, e.GetIndex()), Cause: err}
		}
	}
	size := protowire.SizeTag(fieldRange) + protowire.SizeVarint(uint64(m.Range)) +
		protowire.SizeTag(fieldFromReplica) + protowire.SizeVarint(uint64(m.FromReplica)) +
		protowire.SizeTag(fieldToReplica) + protowire.SizeVarint(uint64(m.ToReplica))
	raftSize := 0
	if m.Raft != nil {
		raftSize = proto.Size(m.Raft)
		size += protowire.SizeTag(fieldRaft) + protowire.SizeBytes(raftSize)
	}
	if m.StaleReplica != 0 {
		size += protowire.SizeTag(fieldStaleReplica) + protowire.SizeVarint(uint64(m.StaleReplica))
	}
	var encodedFortify []byte
	if m.Fortify != nil {
		var err error
		if encodedFortify, err = proto.Marshal(fortification(m.Fortify)); err != nil {
			return nil, err
		}
		size += protowire.SizeTag(fieldFortification) + protowire.SizeBytes(len(encodedFortify))
	}
	var encodedCommit []byte
	if c := m.Commit; c != nil {
		var err error
		encodedCommit, err = proto.Marshal(&kvpb.KnownCommit{Term: c.Term, Index: c.Index, LogTerm: c.LogTerm})
		if err != nil {
			return nil, err
		}
		size += protowire.SizeTag(fieldCommit) + protowire.SizeBytes(len(encodedCommit))
	}
	frame = protowire.AppendTag(frame, fieldMessages, protowire.BytesType)
	frame = protowire.AppendVarint(frame, uint64(size))
	frame = appendUint(frame, fieldRange, uint64(m.Range))
	frame = appendUint(frame, fieldFromReplica, uint64(m.FromReplica))
	frame = appendUint(frame, fieldToReplica, uint64(m.ToReplica))
	if m.Raft != nil {
		frame = protowire.AppendTag(frame, fieldRaft, protowire.BytesType)
		frame = protowire.AppendVarint(frame, uint64(raftSize))
		var err error
		// UseCachedSize: proto.Size was called above, and messages that left the loop are immutable.
		if frame, err = (proto.MarshalOptions{UseCachedSize: true}).MarshalAppend(frame, m.Raft); err != nil {
			return nil, err
		}
	}
	if m.StaleReplica != 0 {
		frame = appendUint(frame, fieldStaleReplica, uint64(m.StaleReplica))
	}
	if m.Fortify != nil {
		frame = protowire.AppendTag(frame, fieldFortification, protowire.BytesType)
		frame = protowire.AppendBytes(frame, encodedFortify)
	}
	if m.Commit != nil {
		frame = protowire.AppendTag(frame, fieldCommit, protowire.BytesType)
		frame = protowire.AppendBytes(frame, encodedCommit)
	}
	return frame, nil
}

func fortification(f *raftgroup.FortifyMessage) *kvpb.Fortification {
	return &kvpb.Fortification{
		Kind: kvpb.FortificationKind(f.Kind), Term: f.Term, Incarnation: uint64(f.Incarnation),
		TokenIncarnation: uint64(f.Token.Incarnation), TokenEpoch: f.Token.Epoch,
	}
}

func decodeFortification(f *kvpb.Fortification) (*raftgroup.FortifyMessage, error) {
	kind := raftgroup.FortifyKind(f.Kind)
	if int32(kind) != int32(f.Kind) || kind < raftgroup.FortifyRequest ||
		kind > raftgroup.FortifyReleaseAck || f.Term == 0 {
		return nil, fmt.Errorf("invalid fortification: kind %d, term %d", f.Kind, f.Term)
	}
	return &raftgroup.FortifyMessage{
		Kind: kind, Term: f.Term, Incarnation: base.Incarnation(f.Incarnation),
		Token: support.Token{Incarnation: base.Incarnation(f.TokenIncarnation), Epoch: f.TokenEpoch},
	}, nil
}

func appendUint(b []byte, field protowire.Number, v uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

// decodeRaftFrame decodes a frame from another node. The messages share no memory with frame.
func decodeRaftFrame(frame []byte, from, to base.NodeID) ([]raftgroup.Message, error) {
	var f kvpb.RaftFrame
	if err := proto.Unmarshal(frame, &f); err != nil {
		return nil, fmt.Errorf("raft frame from %s: %w", from, err)
	}
	out := make([]raftgroup.Message, 0, len(f.Messages))
	for _, m := range f.Messages {
		g := raftgroup.Message{
			Range: base.RangeID(m.RangeId), FromNode: from, ToNode: to,
			FromReplica: base.ReplicaID(m.FromReplica), ToReplica: base.ReplicaID(m.ToReplica),
			StaleReplica: base.ReplicaID(m.TooOldNextReplicaId),
		}
		if g.Range == 0 || g.FromReplica == 0 || g.ToReplica == 0 {
			return nil, fmt.Errorf("raft message from %s: missing range or replica ID", from)
		}
		if c := m.Commit; c != nil {
			g.Commit = &raftgroup.KnownCommit{Replica: g.FromReplica, Term: c.Term, Index: c.Index, LogTerm: c.LogTerm}
		}
		if m.Fortification != nil {
			var err error
			g.Fortify, err = decodeFortification(m.Fortification)
			if err != nil {
				return nil, fmt.Errorf("%s: message from %s: %w", g.Range, from, err)
			}
		} else if g.StaleReplica == 0 {
			g.Raft = &raftpb.Message{}
			if err := proto.Unmarshal(m.Raft, g.Raft); err != nil {
				return nil, fmt.Errorf("raft message from %s for %s: %w", from, g.Range, err)
			}
			if err := checkRaftMessage(&g); err != nil {
				return nil, err
			}
		}
		out = append(out, g)
	}
	return out, nil
}

// checkRaftMessage rejects messages that no correct peer sends: local message types, message and envelope with
// different replicas, or entries that do not form a log. Raft panics on some of them.
func checkRaftMessage(m *raftgroup.Message) error {
	switch m.Raft.GetType() {
	case raftpb.MsgApp, raftpb.MsgAppResp, raftpb.MsgVote, raftpb.MsgVoteResp, raftpb.MsgPreVote, raftpb.MsgPreVoteResp,
		raftpb.MsgSnap, raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp, raftpb.MsgReadIndex,
		raftpb.MsgReadIndexResp, raftpb.MsgTimeoutNow:
	default:
		return fmt.Errorf("%s: a %s message cannot come from another node (%s)", m.Range, m.Raft.GetType(), m.FromNode)
	}
	if m.Raft.GetFrom() != uint64(m.FromReplica) || m.Raft.GetTo() != uint64(m.ToReplica) ||
		m.FromReplica == m.ToReplica {
		return fmt.Errorf(
			"%s: message from %s: sender and receiver in the frame do not match those in the Raft message",
			m.Range, m.FromNode)
	}
	switch isReadIndex := m.Raft.GetType() == raftpb.MsgReadIndex; {
	case m.Raft.GetTerm() == 0 && !isReadIndex: // Raft would treat it as a local message
		return fmt.Errorf("%s: message from %s: missing term", m.Range, m.FromNode)
	case m.Raft.GetTerm() != 0 && isReadIndex:
		return fmt.Errorf("%s: message from %s: unexpected term in a MsgReadIndex", m.Range, m.FromNode)
	}
	if m.Raft.GetType() == raftpb.MsgApp {
		return checkEntries(m)
	}
	return nil
}

func checkEntries(m *raftgroup.Message) error {
	index, term := m.Raft.GetIndex(), m.Raft.GetLogTerm()
	for _, e := range m.Raft.GetEntries() {
		if index+1 == 0 || e.GetIndex() != index+1 || e.GetTerm() < term || e.GetTerm() > m.Raft.GetTerm() {
			return fmt.Errorf("%s: message from %s: entry %d of term %d cannot follow %d of term %d (message term %d)",
				m.Range, m.FromNode, e.GetIndex(), e.GetTerm(), index, term, m.Raft.GetTerm())
		}
		if err := raftgroup.VerifyEntry(e); err != nil {
			return fmt.Errorf("%s: message from %s: entry %d: %w", m.Range, m.FromNode, e.GetIndex(), err)
		}
		index, term = e.GetIndex(), e.GetTerm()
	}
	return nil
}
