package store

import (
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/histogram"
	"github.com/cairndb/cairn/raftgroup"
)

// proposalCounts counts log entries and proposals of all ranges.
type proposalCounts struct{ committed, applied, failed atomic.Uint64 }

// ProposalCounts describes the outcome of proposals since the start, over all ranges.
type ProposalCounts struct {
	Committed uint64 // entries that replicas of this node learned to be committed
	Applied   uint64 // committed entries that were applied
	Failed    uint64 // proposals of this node that ended with base.Ambiguous
	Pending   int    // proposals of this node that are still in progress
}

// Proposals returns the counts.
func (s *Store) Proposals() ProposalCounts {
	applied := s.proposals.applied.Load() // read first, so that Applied <= Committed
	return ProposalCounts{
		Committed: s.proposals.committed.Load(),
		Applied:   applied,
		Failed:    s.proposals.failed.Load(),
		Pending:   s.waiters.pendingWrites(),
	}
}

func countEntries(applies []raftgroup.Apply) (n uint64) {
	for i := range applies {
		n += uint64(len(applies[i].Entries))
	}
	return n
}

// withMetrics wraps done to count ambiguous outcomes, and to record the latency of successful and ambiguous proposals.
// For an ambiguous proposal, the recorded time is a lower bound.
func (s *Store) withMetrics(done Done) Done {
	if assert.Expensive {
		done = checkCalledOnce(done)
	}
	began := s.Now()
	return func(m proto.Message, err error) {
		var unknown *base.Ambiguous
		ambiguous := err != nil && errors.As(err, &unknown)
		if ambiguous {
			s.proposals.failed.Add(1)
		}
		if err == nil || ambiguous {
			s.writes.Record(s.Now().Sub(began))
		}
		done(m, err)
	}
}

// WriteLatency returns the latency of the writes led by this node, from the proposal until it is applied.
func (s *Store) WriteLatency() *histogram.Histogram { return &s.writes }

// pendingWrites returns the number of pending proposals.
func (w *waiters) pendingWrites() (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, x := range w.waiting {
		if x.write {
			n++
		}
	}
	return n
}

// CommitLatency returns the latency of writing applied entries to the engine.
func (s *Store) CommitLatency() *histogram.Histogram { return &s.commits }

// RoundTrips returns the round-trip times of support requests to another node.
func (s *Store) RoundTrips(node base.NodeID) histogram.Totals {
	s.supports.mu.Lock()
	h := s.supports.roundTrips[node]
	s.supports.mu.Unlock()
	if h == nil {
		return histogram.Totals{}
	}
	return h.Totals()
}

// RoundTrip returns a moving average of the round trips to all peers. It is at most 300 ms, and takes no lock.
func (s *Store) RoundTrip() time.Duration { return time.Duration(s.supports.roundTrip.Load()) }

// Distance is like RoundTrip, but averages the shortest recent round trip to each peer. So the late answers that arrive
// at the end of a partition do not raise it.
func (s *Store) Distance() time.Duration { return time.Duration(s.supports.distance.Load()) }
