package scheduler

import (
	"cmp"
	"fmt"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/traffic"
)

// Throttle finds the rate at which a node can copy data without slowing down its clients. Like TCP, it starts low, adds
// a step while all is well, and halves the rate when it is not. The policy's snapshot_rate is the upper limit, and
// applies at once on a node with few requests. The rate never reaches 0.
//
// If the clients remain slow at the lowest rate, a higher rate is not the cause: they may even be waiting for the new
// copy. The Throttle then takes their latency as normal. The zero value is ready for use.
type Throttle struct {
	rate     uint64
	baseline []traffic.Sample // the last readings without copying; their median is the normal latency
	slowFor  int              // consecutive readings that were slow at the lowest rate
	reason   string           // see Overloaded

	recent  []traffic.Sample // the last readings of ObserveClients
	idleFor int              // consecutive calls of ObserveClients with few requests
}

// Observe is for the node's own store. It takes the measurements of the last ThrottleInterval: the number of writes,
// the 99th percentile of their latency, and whether the node sent or received snapshots. It returns the rate for the
// next interval, in bytes per second.
func (t *Throttle) Observe(writes uint64, p99 time.Duration, moving bool, policy *metapb.ClusterPolicy) uint64 {
	if writes < throttleWrites {
		return t.release(policy)
	}
	return t.adapt(traffic.Sample{Latency: p99, Busy: 1}, moving, throttleMinRate, policy)
}

// ObserveClients is Observe for a storage. s is the zero Sample if the storage was idle, or reports no traffic.
func (t *Throttle) ObserveClients(s traffic.Sample, copying bool, policy *metapb.ClusterPolicy) uint64 {
	limit := snapshotRate(policy)
	if s.Requests < throttleRequests && s.Busy < throttleBusy {
		t.idleFor++
		if t.idleFor < throttleWindow && t.rate != 0 { // a reading may have arrived twice
			return min(t.rate, limit)
		}
		t.recent = nil
		return t.release(policy)
	}
	t.idleFor = 0
	t.recent = appendLatest(t.recent, s, throttleWindow)
	median := traffic.Summarize(t.recent)
	lowest := min(max(limit/throttleSteps, throttleMinStorageRate), throttleMinRate)
	return t.adapt(traffic.Sample{Latency: median.Latency, Busy: median.Busy}, copying, lowest, policy)
}

// Overloaded returns a reason to start no further copy, or "". There is one while the latency exceeds the policy's
// pause_latency even at the lowest rate.
func (t *Throttle) Overloaded() string { return t.reason }

// release lifts the rate to its limit.
func (t *Throttle) release(policy *metapb.ClusterPolicy) uint64 {
	t.rate, t.slowFor, t.reason = snapshotRate(policy), 0, ""
	return t.rate
}

func (t *Throttle) adapt(s traffic.Sample, copying bool, lowest uint64, policy *metapb.ClusterPolicy) uint64 {
	limit := snapshotRate(policy)
	step := max(limit/throttleSteps, lowest)
	normal := traffic.Summarize(t.baseline)
	slowdown := traffic.Summarize([]traffic.Sample{s}).Slowdown(normal)
	pause := float64(cmp.Or(policy.GetPauseLatencyPermille(), overloadedPutPermille)) / 1000
	wasSlowFor := t.slowFor
	t.slowFor, t.reason = 0, ""
	switch {
	case !copying:
		t.baseline = appendLatest(t.baseline, s, throttleReadings)
		t.rate = step
	case len(t.baseline) == 0 && t.rate > lowest: // the normal latency is unknown, so measure it at the lowest rate
		t.rate = lowest
	case len(t.baseline) == 0, wasSlowFor >= throttlePatience, s.Latency < normal.Latency/throttleOutdated:
		t.baseline = []traffic.Sample{s}
	case slowdown <= (1+pause)/2:
		t.rate += step
	case t.rate > lowest:
		t.rate /= 2
	default:
		t.slowFor = wasSlowFor + 1
		if t.slowFor >= throttleWindow && slowdown > pause {
			t.reason = fmt.Sprintf("the database's requests take %s instead of %s",
				s.Latency.Round(time.Microsecond), normal.Latency.Round(time.Microsecond))
		}
	}
	t.rate = min(max(t.rate, lowest), limit)
	return t.rate
}

func snapshotRate(policy *metapb.ClusterPolicy) uint64 {
	return cmp.Or(policy.GetSnapshotBytesPerSecond(), base.SnapshotBytesPerSecond)
}

// appendLatest appends a sample, and keeps only the last n.
func appendLatest(samples []traffic.Sample, s traffic.Sample, n int) []traffic.Sample {
	return append(samples[max(0, len(samples)+1-n):], s)
}
