package txn_test

import (
	"bytes"
	"errors"
	"iter"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/txn"
)

// actor is a coordinator or a recovery in a coroutine. It implements txn.Executor.
type actor struct {
	model        *model
	resume, stop func()
	suspend      func(struct{}) bool
	dead         bool
	known        []*metapb.RangeDescriptor

	command  *kvpb.Command // the equivalent command for the reference keyspace
	want     txn.Result    // the result in the reference keyspace
	refusal  error         // the reference's refusal at the time when the last range was prepared
	executed uint64        // the last attempt that the reference has executed, plus 1
	wrote    bool

	attempt   *kvpb.TxnID  // of the last prepare
	exclusive bool         // that attempt shares no range
	prepared  []txn.Result // its results so far, if it is exclusive
}

func (m *model) start(command *kvpb.Command, run func(*actor)) {
	a := &actor{model: m, command: command}
	next, stop := iter.Pull(func(yield func(struct{}) bool) {
		a.suspend = yield
		run(a)
	})
	a.stop = func() {
		a.dead = true
		stop()
	}
	a.resume = func() {
		if _, more := next(); !more {
			m.actors = slices.DeleteFunc(m.actors, func(o *actor) bool { return o == a })
		}
	}
	m.actors = append(m.actors, a)
	a.resume()
}

func (m *model) crash(a *actor) {
	m.tracef("a coordinator dies: %v", a.command)
	a.stop()
	a.resume()
}

var errDead = errors.New("the coordinator is dead")

// NewID implements txn.Executor.
func (a *actor) NewID() *kvpb.TxnID {
	a.model.owners = append(a.model.owners, a)
	return &kvpb.TxnID{Node: 1, Seq: uint64(len(a.model.owners) - 1)}
}

// Locate implements txn.Executor.
func (a *actor) Locate(key []byte) (*metapb.RangeDescriptor, error) {
	return a.known[slices.IndexFunc(a.known, func(d *metapb.RangeDescriptor) bool {
		return len(d.End) == 0 || bytes.Compare(key, d.End) < 0
	})], nil
}

// ProposeAll implements txn.Executor. Some runs mix shared intents with exclusive ones, which a log can contain. The
// coordinator asks for those only with more ranges than the model has, so ProposeAll rewrites the prepares.
func (a *actor) ProposeAll(all []txn.Proposal) []txn.Result {
	if len(all) == 0 || !eval.Shares(all[0].Command.GetTxnPrepare()) {
		return a.exchange(all)
	}
	first := all[0].Command.GetTxnPrepare()
	if first.Id != a.attempt {
		a.attempt, a.prepared = first.Id, nil
		a.exclusive = a.model.seed%5 == 0 && !a.model.oneIn(2)
	}
	switch {
	case !a.exclusive:
		return a.exchange(all)
	case first.Mode == kvpb.PrepareMode_PREPARE_MODE_CEILING_ONLY:
		return a.prepared // an exclusive intent gets its ceiling together with its locks
	}
	for _, p := range all {
		c := p.Command.GetTxnPrepare()
		c.Mode, c.InOrder, c.MinCeiling = kvpb.PrepareMode_PREPARE_MODE_UNSPECIFIED, len(all) == 1, 0
	}
	results := a.exchange(all)
	a.prepared = append(a.prepared, results...)
	return results
}

// exchange sends proposals, and suspends the actor until all of them have a result.
func (a *actor) exchange(all []txn.Proposal) []txn.Result {
	results, open := make([]txn.Result, len(all)), len(all)
	for i, p := range all {
		results[i].Err = errDead
		if a.dead {
			continue
		}
		a.model.messages = append(a.model.messages, &message{
			Proposal: p,
			slow:     a.model.oneIn(8),
			answer: func(r txn.Result) {
				results[i] = r
				open--
				if open == 0 {
					a.resume()
				}
			},
		})
	}
	a.suspend(struct{}{})
	return results
}

// Post implements txn.Executor.
func (a *actor) Post(p txn.Proposal) {
	if !a.dead {
		a.model.messages = append(a.model.messages, &message{Proposal: p})
	}
}

// Pause implements txn.Executor. The actor learns the current ranges.
func (a *actor) Pause(time.Duration) error {
	a.known = nil
	for _, r := range a.model.real.ranges {
		a.known = append(a.known, r.Descriptor())
	}
	return a.BeginCommit()
}

// BeginCommit implements txn.Executor.
func (a *actor) BeginCommit() error {
	if a.dead {
		return errDead
	}
	return nil
}
