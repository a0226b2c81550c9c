package rollout

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/traffic"
)

// source names some traffic: that of a group's leaders on one node, or on all nodes.
type source struct {
	group string // ownWrites, or the name of a shard group
	node  uint64 // allNodes, or the id of a node
}

const (
	// ownWrites stands for the writes to Cairn's own ranges, on the nodes that have no storage.
	ownWrites = ""
	allNodes  = 0
)

// meter turns the heartbeats of one node into the samples of one source.
type meter struct {
	traffic.Meter
	measures  bool         // the last heartbeat had counters
	busyUntil base.Instant // until this time, the source counts as having enough requests for a baseline
}

// window collects the samples that all nodes report during one period of observation.
type window struct {
	since   base.Instant
	samples map[source][]timedSample
	// contested lists the nodes that other rollouts have been changing meanwhile; sorted.
	contested []uint64
}

type timedSample struct {
	traffic.Sample
	second time.Duration // in which it has arrived, counted from the start of the window
}

// observation is the traffic of one source in a window.
type observation struct {
	traffic.Summary
	seconds int // that the samples could have covered
}

func sourceOf(l *metapb.TrafficLevel) source { return source{l.Group, l.NodeId} }

// String returns the subject for a sentence about the traffic.
func (s source) String() string {
	if s.node != allNodes {
		return base.NodeID(s.node).String()
	}
	return cmp.Or(s.group, "Cairn")
}

// minRate returns the number of requests per second that a baseline needs.
func (s source) minRate() uint64 {
	if s.group == ownWrites {
		return minWriteRate
	}
	return minRequestRate
}

// measure passes the counters in a heartbeat through the node's meters, and adds the samples to all windows.
func (d *Driver) measure(now base.Instant, h *metapb.HeartbeatRequest) {
	read := func(from source, t *metapb.Traffic) {
		m := d.meters[from]
		m.measures = t != nil
		if t != nil {
			sample, ok := m.Observe(now, traffic.Counters{
				Series:   t.Series,
				Requests: t.Requests,
				Errors:   t.Errors,
				Micros:   t.Micros,
				InFlight: t.InFlight,
			})
			if sample.Requests >= from.minRate() {
				m.busyUntil = now.Add(staleAfter)
			}
			for _, r := range d.rollouts {
				if ok {
					r.window.add(now, from, sample)
				}
			}
		}
		d.meters[from] = m
	}
	for _, storage := range h.Load.GetStorages() {
		read(source{storage.Group, h.NodeId}, storage.Traffic)
	}
	if len(h.Load.GetStorages()) == 0 && h.Load.GetWrites() != nil {
		read(source{ownWrites, h.NodeId}, h.Load.Writes)
	}
}

func newWindow(now base.Instant) window {
	return window{since: now, samples: map[source][]timedSample{}}
}

func (w window) add(now base.Instant, from source, s traffic.Sample) {
	earlier := w.samples[from]
	earlier = earlier[max(0, len(earlier)+1-maxSamples):]
	w.samples[from] = append(earlier, timedSample{s, now.Sub(w.since) / time.Second})
}

// observe summarizes the traffic of a source up to now. It leaves out the nodes in a sorted list.
func (w window) observe(now base.Instant, from source, except []uint64) observation {
	var samples []traffic.Sample
	for _, s := range w.samples[from] {
		samples = append(samples, s.Sample)
	}
	if from.node == allNodes {
		bySecond := map[time.Duration][]traffic.Sample{}
		for _, one := range slices.SortedFunc(maps.Keys(w.samples), compareSources) {
			if one.group != from.group || has(except, one.node) {
				continue
			}
			for _, s := range w.samples[one] {
				bySecond[s.second] = append(bySecond[s.second], s.Sample)
			}
		}
		for _, simultaneous := range bySecond {
			samples = append(samples, traffic.Merge(simultaneous))
		}
	}
	return observation{traffic.Summarize(samples), min(int(now.Sub(w.since)/time.Second), maxSamples)}
}

func compareSources(a, b source) int {
	return cmp.Or(cmp.Compare(a.group, b.group), cmp.Compare(a.node, b.node))
}

// isMeasured reports whether enough seconds have a sample for their median to describe the window.
func (o observation) isMeasured() bool {
	return o.Samples > 0 && float64(o.Samples) >= measuredShare*float64(o.seconds)
}

// isSteady reports whether there were requests in nearly every second.
func (o observation) isSteady() bool { return float64(o.Samples) >= steadyShare*float64(o.seconds) }

// level returns the medians in their stored form.
func (o observation) level(of source) *metapb.TrafficLevel {
	return &metapb.TrafficLevel{
		Group:        of.group,
		NodeId:       of.node,
		LatencyNanos: o.Latency.Nanoseconds(),
		ErrorShare:   o.ErrorShare,
		Busy:         o.Busy,
	}
}

func summaryOf(l *metapb.TrafficLevel) traffic.Summary {
	return traffic.Summary{Samples: 1, Latency: time.Duration(l.LatencyNanos), ErrorShare: l.ErrorShare, Busy: l.Busy}
}
