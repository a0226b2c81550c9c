package health

import (
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
)

// Traffic adds up the counters of an agent's servers for shard.Vitals. The sum keeps growing while servers restart,
// change their roles, or are dropped. The zero value is ready for use. It is safe for concurrent use.
type Traffic struct {
	mu      sync.Mutex
	sum     shard.Traffic
	servers map[shard.ID]reading
}

// reading is the latest result of one server.
type reading struct {
	shard.Traffic
	serves bool
	at     time.Time
}

// Record takes the counters of a shard's server, at least once a second. Their increase counts only if the server has
// served at both readings. Pass false for a follower whose counters include the writes that it replicates.
func (t *Traffic) Record(id shard.ID, now shard.Traffic, serves bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.servers == nil {
		t.servers = map[shard.ID]reading{}
		t.sum.Series = uint64(time.Now().UnixNano())
	}
	last := t.servers[id]
	t.servers[id] = reading{now, serves, time.Now()}
	// Time that passes without requests is the server's own work. Counters that fall have started again.
	if !serves || !last.serves || now.Series != last.Series || now.Requests <= last.Requests {
		return
	}
	requests := now.Requests - last.Requests
	t.sum.Requests += requests
	t.sum.Errors += min(requests, now.Errors-min(now.Errors, last.Errors))
	t.sum.Micros += now.Micros - min(now.Micros, last.Micros)
}

// Sum returns the traffic of all servers, or nil if none has ever been recorded.
func (t *Traffic) Sum() *shard.Traffic {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.servers == nil {
		return nil
	}
	sum := t.sum
	for _, r := range t.servers {
		if r.serves && time.Since(r.at) < inFlightTTL {
			sum.InFlight += r.InFlight
		}
	}
	return &sum
}
