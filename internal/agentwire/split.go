package agentwire

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeCut encodes a cut.
func EncodeCut(c shard.Cut) *metapb.ShardCut {
	return &metapb.ShardCut{From: ConvertAll(c.From, encodePart), To: ConvertAll(c.To, encodePart)}
}

// DecodeCut reverses EncodeCut.
func DecodeCut(c *metapb.ShardCut) shard.Cut {
	return shard.Cut{From: ConvertAll(c.GetFrom(), decodePart), To: ConvertAll(c.GetTo(), decodePart)}
}

// bounded is a message with a span.
type bounded interface {
	GetStart() []byte
	GetEnd() []byte
}

// DecodeSpan returns the span of a message.
func DecodeSpan(m bounded) shard.Span {
	return shard.Span{Start: string(m.GetStart()), End: string(m.GetEnd())}
}

func encodePart(p shard.Part) *metapb.ShardPart {
	return &metapb.ShardPart{
		Id:       uint32(p.ID),
		Start:    []byte(p.Span.Start),
		End:      []byte(p.Span.End),
		Position: EncodePosition(p.Position),
	}
}

func decodePart(p *metapb.ShardPart) shard.Part {
	return shard.Part{ID: shard.ID(p.GetId()), Span: DecodeSpan(p), Position: DecodePosition(p.GetPosition())}
}
