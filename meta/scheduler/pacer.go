package scheduler

import (
	"cmp"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

// Pacer pauses the copying of shards on a node while the copying slows down the database's clients. The latency at the
// end of a pause cannot be caused by copying, so the Pacer adopts it as the normal latency. A database that is slow for
// another reason therefore delays a repair only once. The zero value is ready for use.
type Pacer struct {
	normal         time.Duration
	readingsLeft   int // readings until the pause ends
	reason         string
	previousCopies map[uint32]int64 // the copies at the previous reading
}

// pauseReadings is the length of a pause, in readings about a second apart: time for the disk to absorb what was
// copied.
const pauseReadings = 3

// Observe takes a reading of the database's latency, which is 0 without requests. copies has the size in bytes of each
// shard that is being sent or received, as far as it is known; the Pacer keeps the map. Observe returns the reason for
// pausing, or "".
func (p *Pacer) Observe(latency time.Duration, copies map[uint32]int64, policy *metapb.ClusterPolicy) string {
	// Ignore small copies that appear in only one reading: they cannot have caused a slowdown.
	copying := false
	for id, bytes := range copies {
		_, seenBefore := p.previousCopies[id]
		copying = copying || seenBefore || bytes >= ReserveSmallBytes
	}
	p.previousCopies = copies
	permille := time.Duration(cmp.Or(policy.GetPauseLatencyPermille(), overloadedPutPermille))
	switch {
	case latency == 0:
		p.readingsLeft, p.reason = 0, ""
	case p.readingsLeft > 1:
		p.readingsLeft--
	case p.readingsLeft == 1 || p.normal == 0:
		*p = Pacer{normal: latency, previousCopies: copies}
	case !copying:
		p.normal += (latency - p.normal) / 8
	case latency > overloadedPutFloor && latency*1000 > p.normal*permille:
		const unit = 100 * time.Microsecond
		p.readingsLeft = pauseReadings
		p.reason = fmt.Sprintf("the database's requests take %s instead of %s",
			latency.Round(unit), p.normal.Round(unit))
	}
	return p.reason
}
