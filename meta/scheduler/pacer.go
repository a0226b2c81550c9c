package scheduler

import (
	"cmp"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
)

// Pacer pauses the copying of shards on a node while it slows down the database's clients. The latency at the end of a
// pause is not caused by copying, so it becomes the normal one: a database that is slow for another reason delays a
// repair only once. The zero value is ready for use.
type Pacer struct {
	normal time.Duration
	left   int // readings until the pause ends
	reason string
	before map[uint32]int64 // the copies at the previous reading
}

// pauseReadings is the length of a pause, in readings about a second apart: time for the disk to absorb what was
// copied.
const pauseReadings = 3

// Observe takes a reading of the database's latency, which is 0 without requests. copies has the size in bytes of each
// shard that is being sent or received, as far as it is known; the Pacer keeps the map. Observe returns the reason for
// pausing, or "".
func (p *Pacer) Observe(latency time.Duration, copies map[uint32]int64, policy *metapb.ClusterPolicy) string {
	copying := false // a small copy that ends at once cannot be the cause
	for id, bytes := range copies {
		_, lasts := p.before[id]
		copying = copying || lasts || bytes >= ReserveSmallBytes
	}
	p.before = copies
	permille := time.Duration(cmp.Or(policy.GetPauseLatencyPermille(), overloadedPutPermille))
	switch {
	case latency == 0:
		p.left, p.reason = 0, ""
	case p.left > 1:
		p.left--
	case p.left == 1 || p.normal == 0:
		*p = Pacer{normal: latency, before: copies}
	case !copying:
		p.normal += (latency - p.normal) / 8
	case latency > overloadedPutLeast && latency*1000 > p.normal*permille:
		const unit = 100 * time.Microsecond
		p.left, p.reason = pauseReadings, fmt.Sprintf("the database's requests take %s instead of %s",
			latency.Round(unit), p.normal.Round(unit))
	}
	return p.reason
}
