package story_test

import (
	"maps"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/story"
)

// lossKinds must have a line of their own kind. Other warnings may be steps of their cause.
var lossKinds = []clusterpb.Kind{
	clusterpb.Kind_KIND_POSSIBLE_LOSS, clusterpb.Kind_KIND_COPY_LOST, clusterpb.Kind_KIND_COPY_SET_ASIDE,
	clusterpb.Kind_KIND_COPY_UNKNOWN,
}

// detailsOfKind lists the details that nodes record, apart from none.
var detailsOfKind = map[clusterpb.Kind][]clusterpb.Detail{
	clusterpb.Kind_KIND_HEALTH:         {1, 2, 3, 4, 5, 6, 7, 8, 9},
	clusterpb.Kind_KIND_LEADER_CHANGED: {20, 21, 22, 23, 24, 25, 26, 27},
	clusterpb.Kind_KIND_ELECTION:       {24, 25, 26},
	clusterpb.Kind_KIND_PLACEMENT:      {40, 41, 42, 43, 44},
	clusterpb.Kind_KIND_BACKUP:         {40, 41, 42},
	clusterpb.Kind_KIND_OPERATION:      {60, 61, 62, 63},
	clusterpb.Kind_KIND_REFUSED:        {70},
	clusterpb.Kind_KIND_ROLLOUT:        {41, 42, 80},
}

func isWarning(e *clusterpb.Event) bool {
	switch e.Kind {
	case clusterpb.Kind_KIND_REFUSED, clusterpb.Kind_KIND_COPY_STALE, clusterpb.Kind_KIND_HOT_SHARD,
		clusterpb.Kind_KIND_DENIED, clusterpb.Kind_KIND_IN_SYNC_CHANGED:
		return true
	case clusterpb.Kind_KIND_BACKUP, clusterpb.Kind_KIND_ROLLOUT:
		return e.Detail == clusterpb.Detail_DETAIL_FAILED
	case clusterpb.Kind_KIND_LEADER_CHANGED:
		return e.Detail != clusterpb.Detail_DETAIL_HANDED_OVER && e.Detail != clusterpb.Detail_DETAIL_FIRST_LEADER
	}
	return slices.Contains(lossKinds, e.Kind) || e.Detail == clusterpb.Detail_DETAIL_BLOCKED ||
		e.Detail == clusterpb.Detail_DETAIL_DRILL_FAILED
}

// drawEvent draws any event, including one of a kind that this version does not know.
func drawEvent(t *rapid.T, near int64) *clusterpb.Event {
	small := func(label string) uint64 { return rapid.Uint64Range(0, 3).Draw(t, label) }
	kinds := append(slices.Sorted(maps.Keys(clusterpb.Kind_name)), 99)
	for _, k := range slices.Sorted(maps.Keys(detailsOfKind)) {
		kinds = append(kinds, slices.Repeat([]int32{int32(k)}, len(detailsOfKind[k]))...)
	}
	e := &clusterpb.Event{
		NodeId:         1 + small("node"),
		PeerNodeId:     small("peer"),
		UnixMicros:     near + rapid.Int64Range(-40, 40).Draw(t, "second")*1e6,
		Kind:           clusterpb.Kind(rapid.SampledFrom(kinds).Draw(t, "kind")),
		Message:        rapid.SampledFrom([]string{"disk 1 is full", "disk 2 is full", "it hangs"}).Draw(t, "message"),
		Group:          "orders",
		Shard:          new(uint32(small("shard"))),
		DurationMicros: int64(small("duration")) * 1e6,
		UserRange:      rapid.Bool().Draw(t, "user"),
	}
	e.RangeId = 100 + uint64(*e.Shard)
	e.Detail = rapid.SampledFrom(append([]clusterpb.Detail{0}, detailsOfKind[e.Kind]...)).Draw(t, "detail")
	switch e.Kind {
	case clusterpb.Kind_KIND_PLACEMENT:
		e.OperationId = small("operation") / 2
		e.Move = &clusterpb.Move{
			Purpose:    clusterpb.Move_Purpose(rapid.Int32Range(1, 7).Draw(t, "purpose")),
			FromNodeId: small("from"),
			ToNodeId:   small("to"),
			Added:      uint32(small("added")),
			Removed:    uint32(small("removed")),
		}
	case clusterpb.Kind_KIND_OPERATION, clusterpb.Kind_KIND_ROLLOUT:
		e.OperationId = small("operation")
		if e.OperationId != 0 && e.Detail == 0 {
			e.Operation = &clusterpb.OperationSummary{
				Kind:  metapb.OperationKind(rapid.Int32Range(1, 8).Draw(t, "operation kind")),
				State: metapb.OperationState(rapid.Int32Range(1, 5).Draw(t, "state")),
				Nodes: []uint64{small("operation node")},
			}
		}
	}
	return e
}

// drawRecording takes a real log, drops some of its events, and adds others.
func drawRecording(t *rapid.T, real []recording) recording {
	r := real[rapid.IntRange(0, len(real)-1).Draw(t, "recording")]
	all := r.events.Events
	events := slices.Clone(all[:rapid.IntRange(0, len(all)).Draw(t, "length")])
	lost := rapid.Uint64Range(0, 7).Draw(t, "lost log")
	events = slices.DeleteFunc(events, func(e *clusterpb.Event) bool { return e.NodeId == lost })
	near := rapid.SampledFrom(all).Draw(t, "near").UnixMicros
	for i := range rapid.IntRange(0, 60).Draw(t, "added events") {
		e := drawEvent(t, near)
		e.Seq = uint64(i)
		events = append(events, e)
	}
	present := r.present
	present.Status = proto.CloneOf(present.Status)
	if rapid.Bool().Draw(t, "decommissioned") {
		node := present.Status.Nodes[rapid.IntRange(0, 2).Draw(t, "gone")].Node
		node.State, node.Decommissioned = metapb.NodeState_NODE_STATE_LEFT, true
	}
	if rapid.Bool().Draw(t, "without status") {
		present = story.Present{}
	}
	return recording{&clusterpb.ListEventsResponse{Events: events, Unreachable: []uint64{lost}}, present}
}

func TestLaws(t *testing.T) {
	var real []recording
	for _, name := range recordingNames(t) {
		real = append(real, readRecording(t, name))
	}
	rapid.Check(t, func(t *rapid.T) {
		r := drawRecording(t, real)
		stories, routine := r.tell()
		checkPartition(t, r.events.Events, stories, routine)
		for _, e := range routine {
			if isWarning(e) {
				t.Fatalf("a warning is hidden: %v", e)
			}
		}
		for _, s := range stories {
			for _, e := range s.Steps {
				if slices.Contains(lossKinds, e.Kind) && (!s.Warning || s.Topic != story.TopicData) {
					t.Fatalf("%v is only a step of %q", e, s.Text)
				}
			}
		}

		shuffled := rapid.Permutation(slices.Concat(r.events.Events, r.events.Events[:len(r.events.Events)/3])).
			Draw(t, "order")
		var log story.Log
		for some := range slices.Chunk(append(shuffled, routine...), 50) {
			log.Add(1<<60, &clusterpb.ListEventsResponse{Events: some})
		}
		log.Add(1<<60, &clusterpb.ListEventsResponse{Unreachable: r.events.Unreachable})
		if again, _ := log.Tell(r.present); format(again) != format(stories) {
			t.Fatalf("in another order, and with duplicates:\n%s\nwant:\n%s", format(again), format(stories))
		}
	})
}

func checkPartition(t *rapid.T, events []*clusterpb.Event, stories []story.Story, routine []*clusterpb.Event) {
	places, ids := map[*clusterpb.Event]int{}, map[string]bool{}
	for _, e := range routine {
		places[e]++
	}
	for _, s := range stories {
		if s.Text == "" || ids[s.ID] {
			t.Fatalf("a story has no text, or shares its ID: %+v", s)
		}
		ids[s.ID] = true
		for _, e := range s.Steps {
			places[e]++
		}
	}
	for _, e := range events {
		if places[e] != 1 {
			t.Fatalf("%v appears %d times, want once", e, places[e])
		}
	}
}
