package scheduler_test

import (
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/scheduler"
)

// roundTrips has the milliseconds that three nodes report, by reporter and peer.
type roundTrips [3][3]int64

func (r roundTrips) health() (all []*metapb.NodeHealth) {
	for i, row := range r {
		h := &metapb.NodeHealth{NodeId: uint64(i + 1)}
		for peer, millis := range row {
			h.Hears = append(h.Hears, &metapb.PeerReport{NodeId: uint64(peer + 1), DistanceMicros: 1000 * millis})
		}
		all = append(all, h)
	}
	return all
}

func TestLeaderMovesOnlyForLastingDistance(t *testing.T) {
	equal := roundTrips{{0, 300, 300}, {300, 0, 300}, {300, 300, 0}}
	far := roundTrips{{0, 300, 300}, {300, 0, 150}, {300, 150, 0}}
	for name, c := range map[string]struct {
		first, later      roundTrips
		n3IsSuspect, want bool
	}{
		"n1 is far":                       {first: far, later: far, want: true},
		"n1 notices a slow network first": {first: far, later: equal},
		"n1 reports first":                {first: roundTrips{equal[0]}, later: equal},
		"n1 is busy at its start":         {first: roundTrips{equal[0]}},
		"the node near n2 is down":        {first: far, later: far, n3IsSuspect: true},
	} {
		s := scheduler.New(scheduler.Config{Node: 1, Instance: 1 << 16, Index: base.KeyspaceMeta})
		nodes, replicas := threeNodes()
		if c.n3IsSuspect {
			nodes[2].State = metapb.NodeState_NODE_STATE_SUSPECT
		}
		d := &metapb.RangeDescriptor{RangeId: 100, KeyspaceId: 100, Generation: 1, Replicas: replicas}
		s.Update(d)
		report := &kvpb.ReportResponse{Version: 1, All: true, Ranges: []*kvpb.RangeReport{{Descriptor_: d}}}
		trips, moved := c.first, false
		for second := range time.Duration(60) {
			if second == 20 {
				trips = c.later
			}
			now := base.Instant(time.Hour + second*time.Second)
			s.SetNodes(nodes, trips.health())
			s.OnReport(1, report, nil, now)
			s.Step(now)
			moved = moved || s.Size() > 0
		}
		if moved != c.want {
			t.Errorf("%s: the leader moves: got %t, want %t", name, moved, c.want)
		}
	}
}
