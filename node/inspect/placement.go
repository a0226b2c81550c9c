package inspect

import (
	"context"
	"fmt"
	"maps"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/diagnosis"
)

// Explanations is what the schedulers have said about misplaced ranges. They save a caller that inspects
// repeatedly from asking about all ranges each time. The zero value is empty, and a value is immutable.
type Explanations struct {
	stuck map[uint64]string // see diagnosis.Cluster.Stuck
	asked int               // number of explanations refreshed so far; the next inspection continues from there
}

// readPlacement reads the records, and finds out which of their ranges cannot move.
func (in *Inspector) readPlacement(
	ctx context.Context, req Request, members *clusterpb.ListNodesResponse,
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
func (in *Inspector) misplacedRanges(
	members *clusterpb.ListNodesResponse, records diagnosis.Records,
) (misplaced []*metapb.RangeDescriptor) {
	placement := diagnosis.NewPlacement(members, records)
	for _, d := range records.Ranges {
		leader := d.ShardLeader.GetNodeId()
		if d.Shard == nil {
			leader = uint64(in.cfg.Router.Where(base.KeyspaceID(d.KeyspaceId), d.Start).Leader)
		}
		if placement.Misplaced(d, leader) {
			misplaced = append(misplaced, d)
		}
	}
	return misplaced
}

// explain asks the schedulers about the misplaced ranges that have no previous explanation, and about some of the
// others. It also returns an error if a scheduler has failed, or if its limits leave a range without an explanation.
func (in *Inspector) explain(
	ctx context.Context, misplaced []*metapb.RangeDescriptor, previous Explanations,
) (Explanations, error) {
	x := Explanations{stuck: map[uint64]string{}, asked: previous.asked}
	var toAsk, known []*metapb.RangeDescriptor
	for _, d := range misplaced {
		if reason, ok := previous.stuck[d.RangeId]; ok {
			x.stuck[d.RangeId] = reason
			known = append(known, d)
		} else if len(toAsk) < maxExplained {
			toAsk = append(toAsk, d)
		}
	}
	for range min(len(known), maxRefreshed) {
		toAsk = append(toAsk, known[x.asked%len(known)])
		x.asked++
	}
	reasons, err := in.askSchedulers(ctx, toAsk)
	maps.Copy(x.stuck, reasons)
	assert.Debug(len(x.stuck) <= len(misplaced), "a range that is not misplaced keeps its explanation")
	if err == nil && len(x.stuck) < len(misplaced) {
		err = fmt.Errorf("there are %d, and one request examines at most %d", len(misplaced), maxExplained)
	}
	return x, err
}

// askSchedulers returns why each range cannot move, or "" if it can. After an error, some ranges are missing.
func (in *Inspector) askSchedulers(ctx context.Context, ranges []*metapb.RangeDescriptor) (map[uint64]string, error) {
	ctx, cancel := context.WithTimeout(ctx, in.readTimeout())
	defer cancel()
	var mu sync.Mutex
	reasons := map[uint64]string{}
	var g errgroup.Group
	g.SetLimit(explainFanout)
	for _, d := range ranges {
		g.Go(func() error {
			explanation, _, err := in.cfg.Explain(ctx, d, 0 /* from: any node */)
			if err != nil && status.Code(err) != codes.NotFound { // a range that was merged or dropped is not stuck
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			reasons[d.RangeId] = diagnosis.WhyStuck(explanation)
			return nil
		})
	}
	err := g.Wait()
	return reasons, err
}
