package agentwire

import (
	"time"

	"github.com/cairndb/cairn/api/agentpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeKept encodes the description of data that was set aside.
func EncodeKept(k shard.Kept) *metapb.KeptData {
	return &metapb.KeptData{
		Name:            k.Name,
		Shard:           uint32(k.Shard),
		Location:        k.Location,
		Bytes:           uint64(max(k.Bytes, 0)),
		SinceUnixMicros: k.Since.UnixMicro(),
		Note:            k.Note,
	}
}

// DecodeKept reverses EncodeKept.
func DecodeKept(m *metapb.KeptData) shard.Kept {
	return shard.Kept{
		Name:     m.GetName(),
		Shard:    shard.ID(m.GetShard()),
		Location: m.GetLocation(),
		Bytes:    int64(m.GetBytes()),
		Since:    time.UnixMicro(m.GetSinceUnixMicros()),
		Note:     m.GetNote(),
	}
}

// EncodeSalvage encodes the arguments of shard.Salvager.Salvage.
func EncodeSalvage(to shard.Part, from []shard.KeptSpan) *agentpb.SalvageRequest {
	encode := func(k shard.KeptSpan) *agentpb.KeptSpan {
		return &agentpb.KeptSpan{Name: k.Name, Start: []byte(k.Span.Start), End: []byte(k.Span.End)}
	}
	return &agentpb.SalvageRequest{To: encodePart(to), From: ConvertAll(from, encode)}
}

// DecodeSalvage reverses EncodeSalvage.
func DecodeSalvage(req *agentpb.SalvageRequest) (to shard.Part, from []shard.KeptSpan) {
	decode := func(k *agentpb.KeptSpan) shard.KeptSpan {
		return shard.KeptSpan{Name: k.GetName(), Span: DecodeSpan(k)}
	}
	return decodePart(req.GetTo()), ConvertAll(req.GetFrom(), decode)
}
