package shards

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/shard"
)

// vitalsReader reads the vitals of one storage once a second, and adds what the node has found out about that storage.
// The result rides on the node's heartbeat, so a dead database is one entry, however many copies it has.
type vitalsReader struct {
	host    *host
	group   *localGroup
	stamper *stamper // nil for a storage without stamps

	mu       sync.Mutex
	reported *metapb.StorageVitals // the storage's latest answer; nil if there is none, or if it is outdated
	failures int                   // consecutive calls that have failed
	cause    error                 // of the latest failure
	progress progress
}

// run reads the vitals until the node stops.
func (r *vitalsReader) run() {
	storage, ok := r.group.Storage.(shard.Monitored)
	for ok {
		r.read(storage)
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

// latest returns the storage's vitals together with the node's findings. The caller owns the result.
func (r *vitalsReader) latest() *metapb.StorageVitals {
	var findings shard.Conditions
	if r.group.isDetached() {
		findings = append(findings, shard.Condition{
			Kind:   "agent-detached",
			Text:   "the storage agent is not attached",
			Remedy: "start the agent, or read its log",
			Effect: shard.Down,
		})
	}
	if problem := r.stamper.problem(); problem != "" {
		findings = append(findings, shard.Condition{Kind: "disk-hung", Text: problem, Effect: shard.Down})
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.failures >= vitalsFailures {
		text := "the storage does not report its vitals: " + reasonOf(r.cause)
		findings = append(findings, shard.Condition{Kind: "no-answer", Text: text, Effect: shard.Down})
	}
	out := &metapb.StorageVitals{Group: r.group.Name}
	proto.Merge(out, r.reported)
	out.Conditions = append(agentwire.EncodeConditions(findings), out.Conditions...)
	return out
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
		resolved = resolved && c.Effect == metapb.Effect_EFFECT_UNSPECIFIED && c.Done == 0 && c.Total == 0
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
