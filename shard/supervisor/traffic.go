package supervisor

import (
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// sumTraffic returns the traffic of the primaries, or nil if the drivers report none. A primary that is too busy to
// answer its driver cannot tell how many clients wait for it, so it counts as one request in flight.
func (s *Storage) sumTraffic() *shard.Traffic {
	sum := s.traffic.Sum()
	if sum == nil {
		return nil
	}
	for _, m := range s.allCopies() {
		if v := m.view.Load(); v.leads() && !v.silentSince.IsZero() && time.Since(v.silentSince) > tasks.Tick {
			sum.InFlight++
		}
	}
	return sum
}
