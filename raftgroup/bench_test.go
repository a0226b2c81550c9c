package raftgroup

import (
	"fmt"
	"testing"

	"github.com/cairndb/cairn/internal/base"
)

// ranges returns a loop that leads n ranges with a single voter each.
func ranges(tb testing.TB, n int) *loneLoop {
	w := newWorld(1)
	l := &loneLoop{t: tb, world: w, node: w.addNode(1)}
	for id := range base.RangeID(n) {
		w.place(descriptor(id+1, 1))
	}
	w.start(l.node)
	for id := range base.RangeID(n) {
		l.node.events.Admin = append(l.node.events.Admin, Admin{Range: id + 1, Campaign: true})
	}
	for !empty(&l.node.events) {
		w.step(l.node)
	}
	for id := range base.RangeID(n) {
		if st, ok := l.node.loop.Status(id + 1); !ok || st.Role != Leader || st.Applied != 11 {
			tb.Fatalf("%s is not led: %+v", id+1, st)
		}
	}
	return l
}

// TestIdleStepAllocatesNothing: a step without work allocates nothing, regardless of the number of ranges.
func TestIdleStepAllocatesNothing(t *testing.T) {
	l := ranges(t, 48)
	var ev Events
	if n := testing.AllocsPerRun(100, func() { l.node.loop.Step(l.world.now, &ev) }); n != 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}

// BenchmarkIdle measures steps without work, and steps in which every range ticks.
func BenchmarkIdle(b *testing.B) {
	for _, n := range []int{1, 48, 1000} {
		l := ranges(b, n)
		var ev Events
		b.Run(fmt.Sprintf("nothing/ranges=%d", n), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				l.node.loop.Step(l.world.now, &ev)
			}
		})
		b.Run(fmt.Sprintf("tick/ranges=%d", n), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				l.world.now = l.world.now.Add(TickInterval)
				l.node.loop.Step(l.world.now, &ev)
			}
			b.ReportMetric(float64(n)*float64(b.N)/b.Elapsed().Seconds(), "ticks/s")
		})
	}
}

// BenchmarkPropose measures proposals to all ranges, from the append to the end of apply, without a disk or state
// machine.
func BenchmarkPropose(b *testing.B) {
	for _, n := range []int{1, 48} {
		for _, per := range []int{1, 32} {
			b.Run(fmt.Sprintf("ranges=%d/batch=%d", n, per), func(b *testing.B) { benchPropose(b, n, per) })
		}
	}
}

func benchPropose(b *testing.B, n, per int) {
	l := ranges(b, n)
	var ev Events
	data := make([]byte, 128)
	var seq uint64
	steps := 0
	step := func() *Effects {
		steps++
		eff, err := l.node.loop.Step(l.world.now, &ev)
		if err != nil {
			b.Fatal(err)
		}
		ev = Events{Proposals: ev.Proposals[:0], Durable: ev.Durable[:0], Applied: ev.Applied[:0]}
		if eff.Seq != 0 {
			ev.Durable = append(ev.Durable, Durable{eff.Seq})
		}
		for _, a := range eff.Applies {
			ev.Applied = append(ev.Applied, Applied{Range: a.Range, Index: a.Entries[len(a.Entries)-1].GetIndex()})
		}
		return eff
	}
	b.ReportAllocs()
	for b.Loop() {
		for id := range base.RangeID(n) {
			for range per {
				seq++
				ev.Proposals = append(ev.Proposals, Proposal{Range: id + 1, ID: ProposalID{1, seq}, Data: data})
			}
		}
		for step(); len(ev.Durable)+len(ev.Applied) > 0; step() {
		}
	}
	b.ReportMetric(float64(steps)/b.Elapsed().Seconds(), "steps/s")
	b.ReportMetric(float64(seq)/b.Elapsed().Seconds(), "proposals/s")
}
