package console

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// surveyRequest is what a survey asks.
type surveyRequest struct {
	replicas  bool              // ask about each replica
	shards    uint32            // number of shards of the largest group
	after     map[uint64]uint64 // by node: the position of the last event that was read
	since     time.Time         // time of the oldest event to return
	misplaced []uint64          // ranges to explain
}

// survey is the result of asking all nodes and the schedulers for the live state that is not stored in `sys` or the
// index. A survey is taken only while a page is open, and is immutable.
type survey struct {
	nodes    map[uint64]*clusterpb.NodeStatusResponse // by node: its answer
	failures map[uint64]string                        // by node: why it has not answered
	clocks   map[uint64]time.Duration                 // by node: the offset of its clock, if the clock is wrong
	serving  map[uint64]uint64                        // by shard: the node whose copy serves
	leaders  map[uint64]uint64                        // by range: the leader's node
	usage    map[uint64]usageEntry                    // by range
	hot      map[uint64]bool                          // by range: splits cannot spread the load of its shard
	stuck    map[uint64]string                        // by explained range: why it cannot move, or ""
	events   []event
	omitted  uint64            // number of events that were left out
	next     map[uint64]uint64 // surveyRequest.after for the next survey
}

func (c *Console) takeSurvey(ctx context.Context, q surveyRequest) *survey {
	req := &clusterpb.NodeStatusRequest{
		Ranges: q.replicas,
		Shards: &clusterpb.ListShardsRequest{},
		Events: &clusterpb.ListEventsRequest{
			Filter: &clusterpb.Filter{SinceUnixMicros: q.since.UnixMicro()}, After: q.after, Limit: maxEvents,
		},
	}
	if q.replicas {
		req.Shards.Limit = q.shards
	}
	s := &survey{
		serving: map[uint64]uint64{},
		leaders: map[uint64]uint64{},
		usage:   map[uint64]usageEntry{},
		hot:     map[uint64]bool{},
		stuck:   map[uint64]string{},
	}
	start := time.Now()
	s.nodes, s.failures = c.cfg.AskAll(ctx, req)
	readings := map[uint64]int64{}
	for node, status := range s.nodes {
		readings[node] = status.UnixMicros
	}
	s.clocks = liveness.WrongClocks(readings, time.Since(start))
	s.mergeReplicas()
	s.mergeEvents(q.after)
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	for _, id := range q.misplaced {
		if x, _, err := c.cfg.Explain(ctx, base.RangeID(id), 0 /* from: any node */); err == nil {
			s.stuck[id] = whyStuck(x)
		}
	}
	return s
}

// whyStuck returns why the planner cannot move a range, or "" if the range is not stuck. If a constraint has excluded
// the last candidate nodes, the reason names that constraint.
func whyStuck(x *metapb.Explanation) string {
	if !x.Stuck {
		return ""
	}
	for _, rule := range slices.Backward(x.Sieve) {
		if len(rule.Excluded) > 0 && rule.Constraint != "" {
			return x.Reason + "; no free node " + rule.Text
		} else if len(rule.Excluded) > 0 {
			break
		}
	}
	return x.Reason
}

func (s *survey) mergeReplicas() {
	terms := map[uint64]uint64{}
	for node, status := range s.nodes {
		for _, r := range status.Replicas {
			if id := r.Descriptor_.GetRangeId(); r.Leader && r.Term > terms[id] {
				terms[id], s.leaders[id] = r.Term, node
				s.usage[id] = usageEntry{Rate: round(r.Rate)}
			}
		}
	}
	for _, status := range s.nodes {
		for _, shard := range status.Shards {
			id := shard.Descriptor_.GetRangeId()
			for _, c := range shard.Copies {
				if c.Serves {
					s.serving[id], s.hot[id] = c.NodeId, c.Hot
				}
				s.usage[id] = usageEntry{Rate: s.usage[id].Rate, Bytes: max(s.usage[id].Bytes, round(float64(c.Bytes)))}
			}
		}
	}
}

func (s *survey) mergeEvents(after map[uint64]uint64) {
	s.next = map[uint64]uint64{}
	maps.Copy(s.next, after)
	var all []*clusterpb.Event
	for _, status := range s.nodes {
		all, s.omitted = append(all, status.Events.GetEvents()...), s.omitted+status.Events.GetOmitted()
		maps.Copy(s.next, status.Events.GetNext())
	}
	slices.SortFunc(all, func(a, b *clusterpb.Event) int { return cmp.Compare(a.UnixMicros, b.UnixMicros) })
	excess := max(0, len(all)-maxEvents)
	s.omitted += uint64(excess)
	for _, e := range all[excess:] {
		text := e.Message
		if e.Caller != "" {
			text = e.Caller + ": " + text
		}
		s.events = append(s.events, event{
			ID:    fmt.Sprint(e.NodeId, "/", e.Seq),
			Time:  e.UnixMicros / 1000,
			Node:  e.NodeId,
			Kind:  enumName("KIND_", e.Kind),
			Group: e.Group,
			Shard: e.Shard,
			Range: e.RangeId,
			Peer:  e.PeerNodeId,
			Text:  text,

			Related: e.RelatedShards,
		})
	}
}
