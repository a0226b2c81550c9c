package shardkv

import (
	"sync"
	"time"

	"github.com/cairndb/cairn/shard"
)

// trafficCounter counts the requests of clients, from which Cairn learns whether a rollout or a copy harms them.
type trafficCounter struct {
	mu      sync.Mutex
	traffic shard.Traffic
}

// begin counts a request as in flight. The caller must call end.
func (c *trafficCounter) begin() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.traffic.InFlight++
	return time.Now()
}

// end counts a request that has ended. One that was not served, but redirected to the leader, counts only there.
func (c *trafficCounter) end(began time.Time, served bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.traffic.InFlight--
	if served || err != nil {
		c.traffic.Requests++
		c.traffic.Micros += uint64(time.Since(began).Microseconds())
	}
	if err != nil {
		c.traffic.Errors++
	}
}

func (c *trafficCounter) read() *shard.Traffic {
	c.mu.Lock()
	defer c.mu.Unlock()
	return new(c.traffic)
}
