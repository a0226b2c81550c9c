package agentwire

import (
	"strings"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeReplacement encodes the request for a step.
func EncodeReplacement(r shard.Replacement) *agentpb.ReplaceRequest {
	return &agentpb.ReplaceRequest{
		Id:      r.ID,
		Shard:   uint32(r.Shard),
		Kind:    string(r.Kind),
		Options: r.Options,
		Step:    metapb.ReplacementStep(r.Step),
		Replica: r.Replica,
		Source:  EncodeMember(r.Source),
		Members: ConvertAll(r.Members, EncodeMember),
		Epoch:   uint64(r.Epoch),
		History: r.History,
		Result:  r.Result,
	}
}

// DecodeReplacement reverses EncodeReplacement.
func DecodeReplacement(r *agentpb.ReplaceRequest) shard.Replacement {
	return shard.Replacement{
		ID:      r.GetId(),
		Shard:   shard.ID(r.GetShard()),
		Kind:    shard.ReplacementKind(r.GetKind()),
		Options: r.GetOptions(),
		Step:    shard.Step(r.GetStep()),
		Replica: r.GetReplica(),
		Source:  DecodeMember(r.GetSource()),
		Members: ConvertAll(r.GetMembers(), DecodeMember),
		Epoch:   shard.Epoch(r.GetEpoch()),
		History: r.GetHistory(),
		Result:  r.GetResult(),
	}
}

// EncodeProgress encodes the state of a step. Its texts may quote the output of a program in any encoding.
func EncodeProgress(p shard.Progress) *metapb.ReplacementProgress {
	text := func(s string) string { return strings.ToValidUTF8(s, "?") }
	return &metapb.ReplacementProgress{
		Done:       p.Done,
		Skipped:    p.Skipped,
		Failure:    text(p.Failure),
		Activity:   text(p.Activity),
		BytesDone:  p.BytesDone,
		BytesTotal: p.BytesTotal,
		Notes:      ConvertAll(p.Notes, text),
		Result:     p.Result,
		History:    p.History,
	}
}

// DecodeProgress reverses EncodeProgress.
func DecodeProgress(p *metapb.ReplacementProgress) shard.Progress {
	return shard.Progress{
		Done:       p.GetDone(),
		Skipped:    p.GetSkipped(),
		Failure:    p.GetFailure(),
		Activity:   p.GetActivity(),
		BytesDone:  p.GetBytesDone(),
		BytesTotal: p.GetBytesTotal(),
		Notes:      p.GetNotes(),
		Result:     p.GetResult(),
		History:    p.GetHistory(),
	}
}
