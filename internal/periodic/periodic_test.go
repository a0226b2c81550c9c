package periodic

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

func TestTasksOfANodeShareWakeUps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := <-After(1, time.Second)
		for i := range 300 {
			interval := time.Duration(1+i%5) * time.Second
			began := <-time.After(time.Duration(i) * 7 * time.Millisecond)
			woken := <-After(1, interval)
			if delay := woken.Sub(began); delay <= interval/10 || delay > interval+interval/10 {
				t.Fatalf("got a delay of %s for an interval of %s", delay, interval)
			}
			if apart := woken.Sub(first); apart%time.Second != 0 {
				t.Fatalf("got wake-ups %s apart, want whole seconds", apart)
			}
			if next := Delay(1, interval); next != interval {
				t.Fatalf("got the next run after %s, want %s", next, interval)
			}
		}
	})
}

func TestNodesWakeAtDifferentTimes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodesByTenth := map[time.Duration]int{}
		for node := range base.NodeID(1000) {
			nodesByTenth[Delay(node, time.Second).Truncate(time.Second/10)]++
		}
		for delay, nodes := range nodesByTenth {
			if nodes > 150 {
				t.Errorf("got %d of 1,000 nodes in the tenth of a second from %s, want about 100", nodes, delay)
			}
		}
	})
}
