package shards

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

// observedDB prints a line when a shard stops for a hand-over, when it is elected, and when it serves. Clients cannot
// time these pauses, because most of them fall between two writes.
type observedDB struct{ *shardkv.DB }

// Yield implements shard.Storage.
func (db observedDB) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	fmt.Println("stop", id, time.Now().UnixNano())
	return db.DB.Yield(ctx, id, e, to)
}

// Lead implements shard.Storage. The copy serves once it also holds the lease, which can only be polled.
func (db observedDB) Lead(ctx context.Context, c shard.Copy) error {
	fmt.Println("elect", c.ID, time.Now().UnixNano())
	if err := db.DB.Lead(ctx, c); err != nil {
		return err
	}
	go func() {
		for start := time.Now(); time.Since(start) < time.Minute; {
			if c.Leads() {
				fmt.Println("serve", c.ID, time.Now().UnixNano())
				return
			}
			time.Sleep(100*time.Microsecond + time.Since(start)/10)
		}
	}()
	return nil
}

// timeline collects the lines of each observedDB. Lines of different processes can arrive out of order.
type timeline struct {
	mu                       sync.Mutex
	stops, elections, serves map[shard.ID][]time.Time
}

func (t *timeline) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stops, t.serves = map[shard.ID][]time.Time{}, map[shard.ID][]time.Time{}
	t.elections = map[shard.ID][]time.Time{}
}

func (t *timeline) read(output io.Reader) {
	lines := bufio.NewReader(output)
	for {
		var event string
		var id shard.ID
		var nanos int64
		if _, err := fmt.Fscanln(lines, &event, &id, &nanos); err != nil {
			return // the process has ended
		}
		t.add(event, id, time.Unix(0, nanos))
	}
}

func (t *timeline) add(event string, id shard.ID, at time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	switch event {
	case "stop":
		t.stops[id] = append(t.stops[id], at)
	case "elect":
		t.elections[id] = append(t.elections[id], at)
	default:
		t.serves[id] = append(t.serves[id], at)
	}
}

// served returns the number of shards that have started to serve since the last reset.
func (t *timeline) served() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.serves)
}

// electedAt returns when a copy of a shard was first asked to lead since the last reset, or the zero time.
func (t *timeline) electedAt(id shard.ID) time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.elections[id]) == 0 {
		return time.Time{}
	}
	return slices.MinFunc(t.elections[id], time.Time.Compare)
}

// pauses returns the time from each stop until the shard served again. It returns false while a shard is stopped.
func (t *timeline) pauses() (pauses []time.Duration, allEnded bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, stops := range t.stops {
		slices.SortFunc(t.serves[id], time.Time.Compare)
		for _, stop := range stops {
			next := slices.IndexFunc(t.serves[id], stop.Before)
			if next < 0 {
				return nil, false
			}
			pauses = append(pauses, t.serves[id][next].Sub(stop))
		}
	}
	return pauses, true
}
