package raftgroup

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// TestBarrierHoldsBackWrites: with random readers and writers, the log has only revision bumps between the grant of a
// barrier and the proposal that passes it, writes keep their order, and every proposal and barrier gets a response.
func TestBarrierHoldsBackWrites(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWorld(7)
		n := w.addNode(1)
		w.place(descriptor(testRange, 1))
		w.start(n)
		w.run(3 * time.Second)
		seen := func() []string { return n.disk.written[testRange].commands }
		granted := map[BarrierID]int{} // number of applied commands at the grant
		raised := map[string]BarrierID{}
		asked, proposed := 0, 0
		watch := func() {
			for _, o := range n.outcomes {
				var c rune
				if _, err := fmt.Sscanf(o, "barrier %c: ready", &c); err == nil {
					if id := readerID(c); granted[id] == 0 {
						granted[id] = len(seen()) + 1
					}
				}
			}
		}
		for i := range rapid.IntRange(1, 60).Draw(t, "steps") {
			id := readerID(rune('A' + asked))
			who := readerID(rune('A' + rapid.IntRange(0, max(0, asked-1)).Draw(t, "reader")))
			switch rapid.IntRange(0, 7).Draw(t, "step") {
			case 0, 1, 2:
				proposed++
				w.propose(n, testRange, fmt.Sprintf("w%03d", i), nil)
			case 3:
				asked++
				n.events.Barriers = append(n.events.Barriers, Barrier{Range: testRange, ID: id, Waiter: ReadID(asked)})
			case 4:
				if granted[who] > 0 {
					proposed++
					cmd := fmt.Sprintf("r%03d", i)
					w.propose(n, testRange, cmd, nil)
					n.events.Proposals[len(n.events.Proposals)-1].Barrier, raised[cmd] = &who, who
				}
			case 5:
				n.events.Barriers = append(n.events.Barriers, Barrier{Range: testRange, ID: who, Release: true})
			case 6:
				n.holdApply = !n.holdApply
			default:
				w.run(time.Duration(rapid.IntRange(1, 300).Draw(t, "ms")) * time.Millisecond)
			}
			for rapid.Bool().Draw(t, "settle") && w.settle() {
				watch()
			}
			watch()
		}
		n.holdApply = false
		w.apply(n)
		w.run(3 * BarrierDuration)
		all := seen()
		for at, cmd := range all {
			id, raise := raised[cmd]
			if !raise {
				continue
			}
			for _, between := range all[granted[id]-1 : at] {
				if !strings.HasPrefix(between, "r") {
					t.Fatalf("%s passed a barrier that was granted after %d commands: %v", cmd, granted[id]-1, all)
				}
			}
		}
		writes := slices.DeleteFunc(slices.Clone(all), func(c string) bool { return strings.HasPrefix(c, "r") })
		if !slices.IsSorted(writes) {
			t.Fatalf("writes are out of order: %v", writes)
		}
		answers, barriers := 0, 0
		for _, o := range n.outcomes {
			if strings.HasPrefix(o, "proposal") {
				answers++
			} else {
				barriers++
			}
		}
		if answers != proposed || barriers != asked {
			t.Fatalf("got %d responses for %d proposals and %d for %d barriers", answers, proposed, barriers, asked)
		}
	})
}

func readerID(c rune) BarrierID { return BarrierID{Began: int64(c), Node: 1, Seq: 1, Try: 1} }
