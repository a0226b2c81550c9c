package reshard

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

const (
	// HeatStep is the time that one rate of a band covers.
	HeatStep = 5 * time.Second
	// HeatRetention is how far a history reaches back.
	HeatRetention = time.Hour
	// MaxHeatBands limits the bands of a history. Their rates then take about 750 kB.
	MaxHeatBands = 256

	// weightHalfLife is how fast past load loses its claim to a place in a full history.
	weightHalfLife = 5 * time.Minute
)

// HeatShard identifies a shard. The keyspace distinguishes a group from an earlier one with the same name.
type HeatShard struct {
	Keyspace base.KeyspaceID
	ID       uint32
}

// HeatSample is the present load of a shard that this node leads.
type HeatSample struct {
	HeatShard
	Start, End []byte  // the history keeps these slices
	Rate       float64 // requests per second
}

// HeatHistory holds the bands with the most recent load. Its zero value is empty. It is not safe for concurrent use.
type HeatHistory struct {
	bands []*band // by descending weight
	last  base.Instant
}

// band is the load of a shard during [from, until].
type band struct {
	HeatShard
	start, end  []byte
	from, until base.Instant
	// rates[i] is the highest rate during [from+i*HeatStep, from+(i+1)*HeatStep).
	// Invariant: len(rates) == (until-from)/HeatStep + 1
	rates  []uint32
	weight float64 // the highest rate, after each rate has decayed since its time
}

// Record adds the load of all shards that this node leads now. A band ends if a call omits its shard, or if more than
// HeatStep passes between two calls. The time must not go back.
func (h *HeatHistory) Record(now base.Instant, samples []HeatSample) {
	elapsed := now.Sub(h.last)
	decay := math.Exp2(-elapsed.Seconds() / weightHalfLife.Seconds())
	open := map[HeatShard]*band{}
	for _, b := range h.bands {
		b.weight *= decay
		if b.until == h.last && elapsed <= HeatStep {
			open[b.HeatShard] = b
		}
	}
	for _, s := range samples {
		b := open[s.HeatShard]
		if b == nil {
			b = &band{HeatShard: s.HeatShard, start: s.Start, end: s.End, from: now}
			h.bands = append(h.bands, b)
		}
		b.extend(now, s.Rate)
	}
	h.bands = slices.DeleteFunc(h.bands, func(b *band) bool { return !b.trim(now.Add(-HeatRetention)) })
	slices.SortFunc(h.bands, func(a, b *band) int {
		return cmp.Or(cmp.Compare(b.weight, a.weight), cmp.Compare(a.from, b.from), cmp.Compare(a.ID, b.ID))
	})
	h.bands, h.last = slices.Delete(h.bands, min(len(h.bands), MaxHeatBands), len(h.bands)), now
}

// Bands returns the load of a group during the period that ends now, in at most limit bands, the busiest first. Their
// times are ages, so the bands of different nodes fit together even if the nodes' clocks disagree.
func (h *HeatHistory) Bands(
	now base.Instant, group base.KeyspaceID, period time.Duration, limit int,
) (out []*clusterpb.LoadBand) {
	for _, kept := range h.bands {
		if b := *kept; b.Keyspace == group && len(out) < limit && b.trim(now.Add(-period)) {
			out = append(out, &clusterpb.LoadBand{
				Shard:          b.ID,
				Start:          b.start,
				End:            b.end,
				AgeMillis:      uint32(now.Sub(b.from).Milliseconds()),
				DurationMillis: uint32(b.until.Sub(b.from).Milliseconds()),
				Rates:          slices.Clone(b.rates),
			})
		}
	}
	return out
}

func (b *band) extend(now base.Instant, rate float64) {
	i := int(now.Sub(b.from) / HeatStep)
	if i == len(b.rates) {
		b.rates = append(b.rates, 0)
	}
	b.rates[i] = max(b.rates[i], uint32(min(math.Round(rate), math.MaxUint32)))
	b.until, b.weight = now, max(b.weight, rate)
}

// trim drops the steps that have ended at a time. It returns false if the whole band is older.
func (b *band) trim(oldest base.Instant) bool {
	if b.until < oldest {
		return false
	}
	steps := max(0, oldest.Sub(b.from)/HeatStep)
	b.from, b.rates = b.from.Add(steps*HeatStep), b.rates[steps:]
	return true
}
