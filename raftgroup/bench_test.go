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
