package membership

import (
	"math/rand/v2"
	"time"
)

// backoff computes the delay between two rounds. It grows by half each time up to a maximum, with 25 % jitter either
// way, so that nodes that were started together do not stay synchronized.
type backoff struct{ wait, max time.Duration }

func newBackoff(first, limit time.Duration) *backoff { return &backoff{wait: first, max: limit} }

func (b *backoff) next() time.Duration {
	w := b.wait
	b.wait = min(b.wait+b.wait/2, b.max)
	return w*3/4 + rand.N(w/2+1)
}
