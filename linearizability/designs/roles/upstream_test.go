package roles

import (
	"math/bits"
	"slices"
	"testing"
)

// A shard that follows a foreign primary, until its first leader serves
//
// All logs are prefixes of the foreign primary's log, so a log is its length. The operator does not accept a loss, and
// leaves the primary stopped after the promotion. If the primary restarts before, some copy notices that.

// upstreamRules can be removed one at a time.
var upstreamRules = []struct{ name, without string }{
	{"no-leader", "16: a copy may lead before the promotion"},
	{"not-running", "16: the promotion ignores that the foreign primary answers"},
	{"shutdown-record", "16: a silent primary counts as shut down"},
	{"most-advanced", "16: the shutdown record of any copy counts"},
	{"floor", "16: the first leader is the most advanced copy of those that answer"},
	{"floor-stays", "16: only the first election respects the position of the promotion"},
}

const (
	followers      = 3
	foreignRecords = 4
)

type following struct {
	running   bool
	end       int // of the foreign primary's log
	lastWrite int
	shutdowns set // offsets of the shutdown records
	copies    [followers]int

	promoted bool
	floor    int // the position of the most advanced copy at the promotion
	leader   set // the copy that has opened the latest epoch
	serves   bool
}

// successors returns the states after each possible step.
func (s following) successors() (all []following) {
	step := func(possible bool, change func(*following)) {
		if next := s; possible && !s.serves {
			change(&next)
			all = append(all, next)
		}
	}
	hasRoom, highest := s.running && s.end < foreignRecords, slices.Max(s.copies[:])
	restartUnnoticed := s.shutdowns.has(highest) && highest < s.end
	step(hasRoom, func(n *following) { n.end, n.lastWrite = s.end+1, s.end+1 })
	step(!restartUnnoticed, func(n *following) { n.running = false }) // a crash
	step(!s.promoted, func(n *following) { n.running = true })
	step(s.leader != 0, func(n *following) { n.serves = true })
	for i, end := range s.copies {
		step(s.running && end < s.end, func(n *following) { n.copies[i]++ })
		step(hasRoom, func(n *following) { // a shutdown, during which only copy i is connected
			n.running, n.end, n.copies[i] = false, s.end+1, s.end+1
			n.shutdowns |= only(n.end)
		})
		complete := (s.shutdowns.has(end) || without("shutdown-record")) && (end == highest || without("most-advanced"))
		step(!s.promoted && complete && (!s.running || without("not-running")),
			func(n *following) { n.promoted, n.floor = true, highest })

		// In a group with majorities, any two copies may elect a leader, also after the first leader has failed.
		winsMajority := end >= min(s.copies[(i+1)%followers], s.copies[(i+2)%followers])
		reachesFloor := end >= s.floor || without("floor") || without("floor-stays") && s.leader != 0
		step((s.promoted || without("no-leader")) && winsMajority && reachesFloor,
			func(n *following) { n.leader = only(i) })
	}
	return all
}

// exhaustFollowing visits all states, and returns the first violation.
func exhaustFollowing() (states int, violation string) {
	seen := map[following]bool{}
	for queue := []following{{running: true}}; len(queue) > 0; queue = queue[1:] {
		switch s := queue[0]; {
		case s.serves && s.running:
			return len(seen), "two primaries serve"
		case s.serves && s.copies[bits.TrailingZeros8(uint8(s.leader))] < s.lastWrite:
			return len(seen), "the leader lacks a write of the foreign primary"
		case !seen[s]:
			seen[s], queue = true, append(queue, s.successors()...)
		}
	}
	return len(seen), ""
}

func TestPromotionLosesNoWrite(t *testing.T) {
	removed = "none"
	states, violation := exhaustFollowing()
	t.Logf("%d states", states)
	if violation != "" {
		t.Error(violation)
	}
	for _, r := range upstreamRules {
		removed = r.name
		_, violation := exhaustFollowing()
		t.Logf("%s: %s", r.without, violation)
		if violation == "" {
			t.Errorf("without %s: got no violation, want one", r.name)
		}
	}
}
