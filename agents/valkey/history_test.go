package valkey

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/shard"
)

// modelServer is Valkey's replication, with the agent's history beside it. Each record has one byte, and consists of
// the epoch in which it was written.
type modelServer struct {
	log     []shard.Epoch
	id, id2 string
	fork    int // the length of the log when id has replaced id2
	history history
}

func (s *modelServer) position(t *rapid.T) shard.Position {
	p, known := s.history.positionOf(info{
		"master_replid":      s.id,
		"master_replid2":     s.id2,
		"second_repl_offset": fmt.Sprint(s.fork + 1),
		"slave_repl_offset":  fmt.Sprint(len(s.log)),
	})
	if !known && len(s.log) > 0 {
		t.Fatalf("the position of %+v is unknown", s)
	}
	return p
}

// Whichever servers are promoted, and however far the others get, a position names the last record that a server really
// has, and a follower saves a snapshot exactly if it has a record that its leader lacks.
func TestPositionsNameTheLastRecord(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		servers := []*modelServer{{id: "a"}, {id: "b"}, {id: "c"}}
		var leader *modelServer
		var epoch shard.Epoch
		var announced history
		followers := map[*modelServer]bool{}
		t.Repeat(map[string]func(*rapid.T){
			"promote": func(t *rapid.T) {
				epoch++
				clear(followers)
				leader = rapid.SampledFrom(servers).Draw(t, "leader")
				at := leader.position(t)
				leader.id2, leader.fork = leader.id, len(leader.log)
				leader.id = fmt.Sprint("id", epoch)
				own := branch{ID: leader.id, Epoch: epoch, Start: uint64(len(leader.log)), After: at}
				leader.history = leader.history.extend(at, own)
				announced = append(leader.history.ancestry(at), own)
			},
			"write": func(*rapid.T) {
				if leader != nil {
					leader.log = append(leader.log, epoch)
				}
			},
			"connect": func(t *rapid.T) {
				s := rapid.SampledFrom(servers).Draw(t, "follower")
				if leader == nil || s == leader || followers[s] {
					return
				}
				isPrefix := len(s.log) <= len(leader.log) && slices.Equal(s.log, leader.log[:len(s.log)])
				if got := announced.includes(s.position(t)); got != isPrefix {
					t.Fatalf("includes(%v) of the log %v: got %t", s.log, leader.log, got)
				}
				s.history = s.history.extend(s.position(t), announced...)
				if s.id != leader.id2 || len(s.log) > leader.fork { // a full copy
					s.log = slices.Clone(leader.log)
				}
				s.id2, s.fork = s.id, len(s.log)
				s.id = leader.id
				followers[s] = true
			},
			"replicate": func(t *rapid.T) {
				if s := rapid.SampledFrom(servers).Draw(t, "follower"); followers[s] && len(s.log) < len(leader.log) {
					s.log = append(s.log, leader.log[len(s.log)])
				}
			},
			"": func(t *rapid.T) {
				for _, s := range servers {
					want := shard.Position{Offset: uint64(len(s.log))}
					if len(s.log) > 0 {
						want.Epoch = s.log[len(s.log)-1]
					}
					if got := s.position(t); got != want {
						t.Fatalf("got the position %v for the log %v", got, s.log)
					}
				}
			},
		})
	})
}

func TestLeaderWithEstimatedPositionIncludesNoEarlierRecord(t *testing.T) {
	h := history{
		{ID: "a", Epoch: 3},
		{ID: "b", Epoch: 5, Start: 0, After: shard.Position{Epoch: 3, Offset: 100}}, // from an append-only file
		{ID: "c", Epoch: 6, Start: 40, After: shard.Position{Epoch: 5, Offset: 40}},
	}
	if h.includes(shard.Position{Epoch: 3, Offset: 90}) || !h.includes(shard.Position{Epoch: 5, Offset: 40}) {
		t.Error("want only the records since the estimate to be included")
	}
}

func TestHistoryStaysSmall(t *testing.T) {
	var h history
	var at shard.Position
	for e := range shard.Epoch(1000) {
		h = h.extend(at, branch{ID: fmt.Sprint(e), Epoch: e + 1, Start: at.Offset, After: at})
		at = shard.Position{Epoch: e + 1, Offset: at.Offset + 1}
	}
	if len(h) > maxBranches+1 {
		t.Errorf("got %d branches, want at most %d", len(h), maxBranches+1)
	}
}
