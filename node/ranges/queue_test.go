package ranges

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
)

// visits records the visits of a queue's workers.
type visits struct {
	mu      sync.Mutex
	clock   int                  // counts events
	added   map[base.RangeID]int // event of the last add
	started map[base.RangeID]int // event of the last visit's start
	count   map[base.RangeID]int
	active  map[base.RangeID]bool
	errors  []string
}

func newVisits() *visits {
	return &visits{
		added:   map[base.RangeID]int{},
		started: map[base.RangeID]int{},
		count:   map[base.RangeID]int{},
		active:  map[base.RangeID]bool{},
	}
}

func (v *visits) add(q *queue, id base.RangeID, urgent bool) {
	v.mu.Lock()
	v.clock++
	v.added[id] = v.clock
	v.mu.Unlock()
	q.add(id, urgent)
}

// during records a visit, and calls f meanwhile.
func (v *visits) during(id base.RangeID, f func()) {
	v.mu.Lock()
	v.clock++
	v.started[id] = v.clock
	v.count[id]++
	if v.active[id] {
		v.errors = append(v.errors, fmt.Sprintf("two workers visit %s at the same time", id))
	}
	v.active[id] = true
	v.mu.Unlock()
	f()
	v.mu.Lock()
	delete(v.active, id)
	v.mu.Unlock()
}

func (v *visits) expect(t *testing.T, when string, id base.RangeID, want int) {
	t.Helper()
	synctest.Wait()
	v.mu.Lock()
	defer v.mu.Unlock()
	if got := v.count[id]; got != want {
		t.Errorf("%s: got %d visits of %s, want %d", when, got, id, want)
	}
}

// Whichever ranges are added while the workers run, a range has at most one visit at a time, and a visit starts after
// each add. At the end, only ranges that pause stay in the queue.
func TestQueueVisitsEachAddedRange(t *testing.T) {
	type add struct {
		after  time.Duration // time since the previous add
		id     base.RangeID
		urgent bool // the caller may not know that a range is urgent
	}
	type visit struct{ takes, pause time.Duration }
	rapid.Check(t, func(rt *rapid.T) {
		adds := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) add {
			id := base.RangeID(rapid.IntRange(1, 30).Draw(t, "range"))
			return add{
				after:  time.Duration(rapid.IntRange(0, 20).Draw(t, "after")) * time.Millisecond,
				id:     id,
				urgent: id <= 3 && rapid.Bool().Draw(t, "urgent"),
			}
		}), 1, 200).Draw(rt, "adds")
		plan := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) visit {
			pause := noWork
			if rapid.Bool().Draw(t, "pauses") {
				pause = time.Duration(rapid.IntRange(0, 50).Draw(t, "pause")) * time.Millisecond
			}
			takes := time.Duration(rapid.IntRange(0, 100).Draw(t, "takes")) * time.Millisecond
			if takes == 0 && pause == 0 { // a plan of only such visits would never let the simulated clock advance
				pause = time.Millisecond
			}
			return visit{takes, pause}
		}), 1, 50).Draw(rt, "visits")

		v := newVisits()
		synctest.Test(t, func(*testing.T) {
			q := newQueue()
			var next int // index into plan; after the adds, the ranges have no work left
			var draining bool
			var ended sync.WaitGroup
			ended.Go(func() {
				q.run(func(id base.RangeID) (pause time.Duration) {
					pause = noWork
					v.during(id, func() {
						v.mu.Lock()
						p := plan[next%len(plan)]
						next++
						if !draining {
							pause = p.pause
						}
						v.mu.Unlock()
						time.Sleep(p.takes)
					})
					return pause
				})
			})
			for _, a := range adds {
				time.Sleep(a.after)
				v.add(q, a.id, a.urgent)
			}
			v.mu.Lock()
			draining = true
			v.mu.Unlock()
			time.Sleep(time.Minute)
			synctest.Wait()
			if len(q.items) > 0 || len(q.urgent) > 0 || len(q.others) > 0 {
				v.errors = append(v.errors,
					fmt.Sprintf("%d ranges are left in the queue after their last visits", len(q.items)))
			}
			q.close()
			ended.Wait()
		})
		for id, at := range v.added {
			if v.started[id] < at {
				rt.Errorf("no visit of %s started after its last add", id)
			}
		}
		for _, err := range v.errors {
			rt.Error(err)
		}
	})
}

// Hanging visits delay no other range while a worker is free, and never delay an urgent range.
func TestHangingVisitsDoNotDelayOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const sys, other, firstStuck = base.RangeID(3), base.RangeID(4), base.RangeID(100)
		q, v, release := newQueue(), newVisits(), make(chan struct{})
		var ended sync.WaitGroup
		ended.Go(func() {
			q.run(func(id base.RangeID) time.Duration {
				v.during(id, func() {
					if id >= firstStuck {
						<-release
					}
				})
				return noWork
			})
		})
		v.add(q, firstStuck, false)
		v.add(q, other, false)
		v.expect(t, "one range is stuck", other, 1)
		for id := range base.RangeID(1000) {
			v.add(q, firstStuck+id, false)
		}
		synctest.Wait()
		v.mu.Lock()
		if got, want := len(v.active), workers-urgentWorkers; got != want {
			t.Errorf("got %d stuck visits, want %d", got, want)
		}
		v.mu.Unlock()
		v.add(q, sys, true)
		v.expect(t, "a thousand ranges are stuck", sys, 1)
		v.add(q, other, false)
		v.expect(t, "a thousand ranges are stuck", other, 1)
		v.add(q, other, true)
		v.expect(t, "a thousand ranges are stuck, and the queued one is now urgent", other, 2)
		close(release)
		v.expect(t, "the visits have ended", firstStuck+999, 1)
		q.close()
		ended.Wait()
	})
}

func TestAddEndsPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = base.RangeID(7)
		q, v := newQueue(), newVisits()
		var ended sync.WaitGroup
		ended.Go(func() {
			q.run(func(id base.RangeID) time.Duration {
				v.during(id, func() {})
				return time.Hour
			})
		})
		v.add(q, id, false)
		v.expect(t, "after the first add", id, 1)
		time.Sleep(time.Hour - time.Second)
		v.expect(t, "before the end of the pause", id, 1)
		time.Sleep(time.Second)
		v.expect(t, "after the pause", id, 2)
		time.Sleep(30 * time.Minute)
		v.add(q, id, false)
		v.expect(t, "after an add during the pause", id, 3)
		time.Sleep(time.Hour - time.Second)
		v.expect(t, "before the end of the next pause", id, 3)
		q.close()
		ended.Wait()
		time.Sleep(2 * time.Hour)
		v.expect(t, "after close", id, 3)
	})
}

func TestUrgentRangesGoFirst(t *testing.T) {
	q := newQueue()
	for id := range base.RangeID(6) {
		q.add(id, id%2 == 1)
	}
	q.add(4, true)
	var got []base.RangeID
	for range 6 {
		id, ok := q.take(false)
		if !ok {
			t.Fatal("the queue is closed")
		}
		got = append(got, id)
	}
	if want := []base.RangeID{1, 3, 5, 4, 0, 2}; !slices.Equal(got, want) {
		t.Errorf("got order %v, want %v", got, want)
	}
}

// Close also ends the workers that wait for a range. Ranges that are queued then are not visited.
func TestCloseEndsWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q, v, release := newQueue(), newVisits(), make(chan struct{})
		var ended sync.WaitGroup
		ended.Go(func() {
			q.run(func(id base.RangeID) time.Duration {
				v.during(id, func() { <-release })
				return 0
			})
		})
		for id := range base.RangeID(workers) {
			v.add(q, id, false)
		}
		synctest.Wait()
		q.close()
		close(release)
		ended.Wait()
		v.add(q, 100, true)
		v.expect(t, "added before close", workers-1, 0)
		v.expect(t, "added after close", 100, 0)
	})
}
