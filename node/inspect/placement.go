package inspect

import (
	"context"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/diagnosis"
)

// Explanations is what the schedulers have said about misplaced ranges. One inspection asks about only some of these
// ranges, so the next one continues with the others. The zero value is empty, and a value is immutable.
type Explanations struct {
	stuck map[uint64]string // see diagnosis.Cluster.Stuck
	asked int               // number of ranges explained so far; the next inspection continues from there
}

// readPlacement reads the records, and finds out which of their ranges cannot move.
func (in *Inspector) readPlacement(
	ctx context.Context, req Request,
) (diagnosis.Records, Explanations, []diagnosis.Gap) {
	ctx, cancel := context.WithTimeout(ctx, placementTimeout)
	defer cancel()
	records := req.Records
	if records == nil {
		var err error
		if records, err = in.ReadRecords(ctx); err != nil {
			gap := diagnosis.UnreadRecords(status.Convert(err).Message())
			return diagnosis.Records{}, req.Previous, []diagnosis.Gap{gap}
		}
	}
	members := in.Members()
	if members.ToldBy == 0 { // the schedulers probably do not run either, and the diagnosis reports the missing health
		return *records, Explanations{}, nil
	}
	x, err := in.explain(ctx, in.misplacedRanges(members, *records), req.Previous)
	if err != nil {
		gap := diagnosis.Gap{Unchecked: "some ranges that have to move", Reason: status.Convert(err).Message()}
		return *records, x, []diagnosis.Gap{gap}
	}
	return *records, x, nil
}

// misplacedRanges returns the ranges that have to move, in the order of the index.
func (in *Inspector) misplacedRanges(members *clusterpb.ListNodesResponse, records diagnosis.Records) (ids []uint64) {
	placement := diagnosis.NewPlacement(members, records)
	for _, d := range records.Ranges {
		leader := d.ShardLeader.GetNodeId()
		if d.Shard == nil {
			leader = uint64(in.cfg.Router.Where(base.KeyspaceID(d.KeyspaceId), d.Start).Leader)
		}
		if placement.Misplaced(d, leader) {
			ids = append(ids, d.RangeId)
		}
	}
	return ids
}

// explain asks the schedulers about as many misplaced ranges as its limits allow. The other ranges keep their previous
// explanations. It also returns an error if a scheduler has failed, or if none has answered in time.
func (in *Inspector) explain(
	ctx context.Context, misplaced []uint64, previous Explanations,
) (x Explanations, failure error) {
	ctx, cancel := context.WithTimeout(ctx, in.readTimeout())
	defer cancel()
	x = Explanations{stuck: map[uint64]string{}, asked: previous.asked}
	for _, id := range misplaced {
		if reason, ok := previous.stuck[id]; ok {
			x.stuck[id] = reason
		}
	}
	for i := range min(len(misplaced), maxExplained) {
		id := misplaced[x.asked%len(misplaced)]
		explanation, _, err := in.cfg.Explain(ctx, base.RangeID(id), 0 /* from: any node */)
		switch {
		case err == nil:
			x.stuck[id] = diagnosis.WhyStuck(explanation)
		case ctx.Err() != nil && i > 0:
			return x, failure
		default:
			failure = err
		}
		x.asked++
	}
	return x, failure
}
