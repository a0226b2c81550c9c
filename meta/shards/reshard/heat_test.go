package reshard

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
)

const group = base.KeyspaceID(7)

// recorder records a history once a second.
type recorder struct {
	HeatHistory
	now base.Instant
}

func (r *recorder) run(d time.Duration, samples ...HeatSample) {
	for range d / time.Second {
		r.now = r.now.Add(time.Second)
		r.Record(r.now, samples)
	}
}

func (r *recorder) expect(t *testing.T, period time.Duration, limit int, want ...string) {
	t.Helper()
	var got []string
	for _, b := range r.Bands(r.now, group, period, limit) {
		got = append(got, fmt.Sprintf("shard %d, %d s ago, for %d s: %v",
			b.Shard, b.AgeMillis/1000, b.DurationMillis/1000, b.Rates))
	}
	if !slices.Equal(got, want) {
		t.Errorf("got bands %q, want %q", got, want)
	}
}

func sample(id uint32, rate float64) HeatSample {
	return HeatSample{HeatShard: HeatShard{group, id}, Rate: rate}
}

func TestSplitEndsOneBandAndStartsTwo(t *testing.T) {
	var r recorder
	r.run(7*time.Second, sample(0, 10), HeatSample{HeatShard: HeatShard{Keyspace: group + 1}, Rate: 5})
	r.run(3*time.Second, sample(0, 900))
	r.run(6*time.Second, sample(1, 400), sample(2, 500))
	r.expect(t, time.Minute, MaxHeatBands,
		"shard 0, 15 s ago, for 9 s: [10 900]",
		"shard 2, 5 s ago, for 5 s: [500 500]",
		"shard 1, 5 s ago, for 5 s: [400 400]")
	r.expect(t, 8*time.Second, 1, "shard 0, 10 s ago, for 4 s: [900]")
	r.run(HeatRetention + time.Second)
	r.expect(t, 2*HeatRetention, MaxHeatBands)
}

func TestBandOmitsTimeUnderAnotherLeader(t *testing.T) {
	var r recorder
	r.run(2*time.Second, sample(0, 10))
	r.run(time.Second)
	r.run(2*time.Second, sample(0, 20))
	r.expect(t, time.Minute, MaxHeatBands, "shard 0, 1 s ago, for 1 s: [20]", "shard 0, 4 s ago, for 1 s: [10]")
}

func TestPresentLoadDisplacesHigherLoadOfThePast(t *testing.T) {
	var r recorder
	for id := range uint32(MaxHeatBands) {
		r.run(time.Second, sample(id, 1000))
	}
	r.run(20 * time.Minute)
	r.run(time.Second, sample(999, 100))
	r.expect(t, HeatRetention, 1, "shard 999, 0 s ago, for 0 s: [100]")
}

func TestHistoryIsBounded(t *testing.T) {
	var steady recorder
	steady.run(2*HeatRetention, sample(0, 1))
	if got, want := len(steady.bands[0].rates), int(HeatRetention/HeatStep)+1; got != want {
		t.Errorf("got %d rates after two hours, want %d", got, want)
	}
	pauses := rapid.SampledFrom([]time.Duration{0, time.Second, HeatStep, HeatStep + 1, HeatRetention - HeatStep})
	rapid.Check(t, func(t *rapid.T) {
		var r recorder
		for _, pause := range rapid.SliceOf(pauses).Draw(t, "pauses") {
			var samples []HeatSample
			for id := range rapid.Uint32Max(2*MaxHeatBands).Draw(t, "shards") {
				samples = append(samples, sample(id, float64(id)))
			}
			r.now = r.now.Add(pause)
			r.Record(r.now, samples)
			if len(r.bands) > MaxHeatBands {
				t.Fatalf("got %d bands, want at most %d", len(r.bands), MaxHeatBands)
			}
			for _, b := range r.bands {
				if len(b.rates) != int(b.until.Sub(b.from)/HeatStep)+1 || r.now.Sub(b.from) > HeatRetention+HeatStep {
					t.Fatalf("at %v, the band %+v is too old, or its rates do not cover its time", r.now, b)
				}
			}
		}
	})
}
