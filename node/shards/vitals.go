package shards

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/shards/leadership"
	"github.com/cairndb/cairn/meta/traffic"
	"github.com/cairndb/cairn/shard"
)

// vitalsReader reads the vitals of one storage once a second, and adds what the node has found out about that storage.
// The result rides on the node's heartbeat, so a dead database is one entry, however many copies it has.
type vitalsReader struct {
	host     *host
	registry *registry
	group    *localGroup
	stamper  *stamper // nil for a storage without stamps

	mu       sync.Mutex
	reported *metapb.StorageVitals // the storage's latest answer; nil if there is none, or if it is outdated
	failures int                   // consecutive calls that have failed
	cause    error                 // of the latest failure
	progress progress

	statusErr          error // of the first call of Status in a series of failures; nil after a success
	statusFailingSince time.Time
}

// run reads the vitals until the node stops.
func (r *vitalsReader) run() {
	storage, ok := r.group.database().(shard.Monitored)
	for ok {
		wasBlocked := r.reportsBlocked()
		r.read(storage)
		if r.reportsBlocked() != wasBlocked {
			r.updateLeaders()
		}
		select {
		case <-periodic.After(r.host.node, vitalsInterval):
		case <-r.host.ctx.Done():
			return
		}
	}
}

func (r *vitalsReader) read(storage shard.Monitored) {
	ctx, cancel := context.WithTimeout(r.host.ctx, statusTimeout)
	defer cancel()
	vitals, err := storage.Vitals(ctx)
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case err == nil:
		r.reported, r.failures = agentwire.EncodeVitals(vitals), 0
		r.progress.mark(r.reported.Conditions, time.Now())
	case errors.Is(err, errors.ErrUnsupported) || r.group.isDetached():
		r.reported, r.failures = nil, 0
	default:
		r.failures++
		r.cause = err
		if r.failures >= vitalsFailures {
			r.reported = nil
		}
	}
}

// reportsBlocked reports whether the storage's latest answer has a condition that blocks all its copies.
func (r *vitalsReader) reportsBlocked() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(r.reported.GetConditions(), func(c *metapb.Condition) bool {
		return c.Effect == leadership.Blocked
	})
}

// updateLeaders tells the storage's leaders that a condition that blocks them has started or ended.
func (r *vitalsReader) updateLeaders() {
	for _, c := range r.registry.ofGroup(r.group) {
		c.blockage.update()
	}
}

// onStatusRead records the outcome of a call of Status. It shows whether a storage without vitals answers.
func (r *vitalsReader) onStatusRead(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case err == nil || r.group.isDetached():
		r.statusErr = nil
	case r.statusErr == nil:
		r.statusErr, r.statusFailingSince = err, time.Now()
	}
}

// latest returns the storage's vitals together with the node's findings. The caller owns the result.
func (r *vitalsReader) latest() *metapb.StorageVitals {
	out := &metapb.StorageVitals{Group: r.group.Name, Conditions: agentwire.EncodeConditions(r.findings())}
	r.mu.Lock()
	defer r.mu.Unlock()
	proto.Merge(out, r.reported)
	return out
}

// decisive returns the conditions of the whole storage that can affect a decision. The caller must not modify them.
func (r *vitalsReader) decisive() []*metapb.Condition {
	all := agentwire.EncodeConditions(r.findings())
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.DeleteFunc(append(all, r.reported.GetConditions()...), isMereNotice)
}

// findings returns what the node itself has found out about the storage.
func (r *vitalsReader) findings() (all shard.Conditions) {
	if r.group.isDetached() {
		return shard.Conditions{{
			Kind:   "agent-detached",
			Text:   "the storage agent is not attached",
			Remedy: "start the agent, or read its log",
			Effect: shard.Down,
		}}
	}
	if v, ok := r.group.Storage.(*service); ok {
		all = all.With("service-unavailable", shard.Unfit, reasonOf(v.unavailable()))
	}
	if problem := r.stamper.problem(); problem != "" {
		all = append(all, shard.Condition{Kind: "disk-hung", Text: problem, Effect: shard.Blocked, Busy: true})
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.failures >= vitalsFailures:
		return all.With("no-answer", shard.Down, "the storage does not report its vitals: "+reasonOf(r.cause))
	case r.statusErr != nil && time.Since(r.statusFailingSince) >= vitalsFailures*vitalsInterval:
		return all.With("no-answer", shard.Down, "the storage does not report its status: "+reasonOf(r.statusErr))
	}
	return all
}

// traffic returns the counters of the storage's latest answer. They are zero if it has none.
func (r *vitalsReader) traffic() traffic.Counters {
	r.mu.Lock()
	defer r.mu.Unlock()
	t := r.reported.GetTraffic()
	return traffic.Counters{
		Series:   t.GetSeries(),
		Requests: t.GetRequests(),
		Errors:   t.GetErrors(),
		Micros:   t.GetMicros(),
		InFlight: t.GetInFlight(),
	}
}

// progress remembers, for each kind of condition, when its work last advanced. Work that starts again does not advance
// until it has passed its earlier high, so a copy that fails at the same place again and again makes no progress.
type progress struct {
	highs map[string]high
}

// high is the greatest Condition.Done of a kind, with the time at which it was first seen.
type high struct {
	done int64
	at   time.Time
}

// mark sets Progressing in the current conditions. It forgets all highs when no condition with an effect or with work
// remains.
func (p *progress) mark(conditions []*metapb.Condition, now time.Time) {
	resolved := true
	for _, c := range conditions {
		resolved = resolved && isMereNotice(c)
		if c.Done > p.highs[c.Kind].done {
			if p.highs == nil {
				p.highs = map[string]high{}
			}
			p.highs[c.Kind] = high{c.Done, now}
		}
		c.Progressing = c.Done > 0 && now.Sub(p.highs[c.Kind].at) < progressTimeout
	}
	if resolved {
		p.highs = nil
	}
}
