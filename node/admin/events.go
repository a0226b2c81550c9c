package admin

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/liveness"
)

// ListEvents merges the events of all nodes by their times.
func (s *Cluster) ListEvents(
	ctx context.Context, req *clusterpb.ListEventsRequest,
) (*clusterpb.ListEventsResponse, error) {
	resp := &clusterpb.ListEventsResponse{Next: map[uint64]uint64{}}
	maps.Copy(resp.Next, req.After)
	for _, a := range s.node.Parts().Inspector.AskAll(ctx, &clusterpb.NodeStatusRequest{Events: req}) {
		if a.Err != nil && !liveness.IsFinal(a.Record.State) {
			resp.Unreachable = append(resp.Unreachable, a.Record.NodeId)
		}
		own := a.Status.GetEvents()
		resp.Events, resp.Omitted = append(resp.Events, own.GetEvents()...), resp.Omitted+own.GetOmitted()
		maps.Copy(resp.Next, own.GetNext())
		resp.DiscardedUntilUnixMicros = max(resp.DiscardedUntilUnixMicros, own.GetDiscardedUntilUnixMicros())
	}
	slices.SortStableFunc(resp.Events, func(a, b *clusterpb.Event) int {
		return cmp.Compare(a.UnixMicros, b.UnixMicros)
	})
	return keepLatest(resp, req.Limit), ctx.Err()
}

func (s *Cluster) localEvents(req *clusterpb.ListEventsRequest) *clusterpb.ListEventsResponse {
	self := uint64(s.node.Identity().NodeID)
	log := s.node.Parts().Events
	events, next := log.Read(req.Filter, req.After[self])
	return keepLatest(&clusterpb.ListEventsResponse{
		Events:                   events,
		Next:                     map[uint64]uint64{self: next},
		DiscardedUntilUnixMicros: log.DiscardedUntil(req.After[self]),
	}, req.Limit)
}

func keepLatest(resp *clusterpb.ListEventsResponse, limit uint32) *clusterpb.ListEventsResponse {
	excess := max(0, len(resp.Events)-int(min(cmp.Or(limit, maxListedEvents), maxListedEvents)))
	resp.Events, resp.Omitted = resp.Events[excess:], resp.Omitted+uint64(excess)
	return resp
}
