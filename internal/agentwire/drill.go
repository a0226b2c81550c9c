package agentwire

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/shard"
)

// EncodeDrillCall encodes the argument of shard.Driller.Drill.
func EncodeDrillCall(c shard.DrillCall) *metapb.DrillCall {
	return &metapb.DrillCall{
		Id:     c.ID,
		Shard:  uint32(c.Shard),
		Step:   metapb.DrillStep(c.Step),
		Row:    c.Row,
		Target: c.Target,
	}
}

// DecodeDrillCall reverses EncodeDrillCall.
func DecodeDrillCall(c *metapb.DrillCall) shard.DrillCall {
	return shard.DrillCall{
		ID:     c.GetId(),
		Shard:  shard.ID(c.GetShard()),
		Step:   shard.DrillStep(c.GetStep()),
		Row:    c.GetRow(),
		Target: c.GetTarget(),
	}
}

// EncodeDrillAnswer encodes the result of shard.Driller.Drill.
func EncodeDrillAnswer(a shard.DrillAnswer) *metapb.DrillAnswer {
	return &metapb.DrillAnswer{
		Rows:       a.Rows,
		Target:     a.Target,
		Refusal:    a.Refusal,
		Loss:       a.Loss,
		Done:       a.Done,
		Activity:   a.Activity,
		Backup:     a.Backup,
		Failure:    a.Failure,
		Unverified: a.Unverified,
	}
}

// DecodeDrillAnswer reverses EncodeDrillAnswer.
func DecodeDrillAnswer(a *metapb.DrillAnswer) shard.DrillAnswer {
	return shard.DrillAnswer{
		Rows:       a.GetRows(),
		Target:     a.GetTarget(),
		Refusal:    a.GetRefusal(),
		Loss:       a.GetLoss(),
		Done:       a.GetDone(),
		Activity:   a.GetActivity(),
		Backup:     a.GetBackup(),
		Failure:    a.GetFailure(),
		Unverified: a.GetUnverified(),
	}
}
