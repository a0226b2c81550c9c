package store

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
)

// SetFailoverAfter sets, for each keyspace, how long followers wait for a silent leader before they replace it. The
// entry for keyspace 0 is the default. The change also applies to followers that are already waiting. The map must not
// be modified afterwards.
func (s *Store) SetFailoverAfter(limits map[base.KeyspaceID]time.Duration) {
	s.failoverAfter.Store(&limits)
}

// FailoverAfter returns how long the ranges of a keyspace wait for a silent leader. It is 0 before SetFailoverAfter.
func (s *Store) FailoverAfter(ks base.KeyspaceID) time.Duration {
	limits := s.failoverAfter.Load()
	if limits == nil {
		return 0
	}
	if limit, ok := (*limits)[ks]; ok {
		return limit
	}
	return (*limits)[0]
}

// FailoverAfter implements raftgroup.Supports.
func (p *supports) FailoverAfter(ks base.KeyspaceID) time.Duration { return p.store.FailoverAfter(ks) }

// OnRefused records that the machine of a node has refused or reset a connection. If the node also stops requesting
// support, it has probably crashed, and followers replace its leaders without waiting for FailoverAfter.
func (s *Store) OnRefused(node base.NodeID) {
	p := s.supports
	p.mu.Lock()
	defer p.mu.Unlock()
	p.notifyLoops(endedPromises(p.supporter.OnRefused(node)), nil /* supported */, nil /* lost */)
}

// Silence describes a peer that has stopped granting or requesting support.
type Silence struct {
	Since   base.Instant
	Refused bool // its machine has refused or reset a connection, so the node has probably crashed
}

// SilenceOf reports whether a node that shares a range with this one is silent.
func (s *Store) SilenceOf(node base.NodeID) (_ Silence, silent bool) {
	p := s.supports
	p.mu.Lock()
	ended, withdrawn := p.supporter.Silence(node)
	p.mu.Unlock()
	if !withdrawn && s.SupportedBy(node) {
		return Silence{}, false
	}
	since := max(p.supportFrom(node).until, p.started, p.lenders.oldLoansEnd)
	if withdrawn {
		since = min(since, ended.SilentSince)
	}
	return Silence{Since: since, Refused: ended.Cause == support.Refused}, true
}

// failoverLog records the recent failovers in which this node has voted. If a node loses the leadership of many ranges
// at once, the log has one entry for them all.
type failoverLog struct {
	mu      sync.Mutex
	entries []failoverEntry // the oldest first; at most keptFailovers
	total   uint64
}

type failoverEntry struct {
	raftgroup.Failover
	time base.Instant
}

func (s *Store) recordFailover(f raftgroup.Failover) {
	log, now := &s.failovers, s.Now()
	log.mu.Lock()
	defer log.mu.Unlock()
	if slices.ContainsFunc(log.entries, func(e failoverEntry) bool {
		return e.Node == f.Node && now.Sub(e.time) < liveness.SameFailover
	}) {
		return
	}
	s.cfg.Logger.Info("replacing the leaders of a node", "node", f.Node, "reason", FailoverEvidence(f))
	log.entries = append(log.entries[max(0, len(log.entries)-keptFailovers+1):], failoverEntry{f, now})
	log.total++
}

// Failovers returns the failovers in which this node has voted within the last period, oldest first. total counts all
// such failovers since the process started.
func (s *Store) Failovers(period time.Duration) (recent []*metapb.Failover, total uint64) {
	log := &s.failovers
	log.mu.Lock()
	defer log.mu.Unlock()
	for _, e := range log.entries {
		if age := s.Now().Sub(e.time); age < period {
			recent = append(recent, &metapb.Failover{
				NodeId:    uint64(e.Node),
				AgeMicros: age.Microseconds(),
				Evidence:  FailoverEvidence(e.Failover),
				Crashed:   e.Cause == support.Refused || e.Cause == support.Restarted,
			})
		}
	}
	return recent, log.total
}

// FailoverDetail classifies a failover for its event.
func FailoverDetail(f raftgroup.Failover) clusterpb.Detail {
	if f.Cause == support.Refused || f.Cause == support.Restarted {
		return clusterpb.Detail_DETAIL_PEER_DOWN
	}
	if f.Cause == support.Released {
		return clusterpb.Detail_DETAIL_FAILED_OVER
	}
	return clusterpb.Detail_DETAIL_PEER_SILENT
}

// FailoverEvidence tells an operator what was observed, for how long, and why the followers stopped waiting.
func FailoverEvidence(f raftgroup.Failover) string {
	silence := f.Silence.Round(10 * time.Millisecond)
	switch f.Cause {
	case support.Refused:
		return fmt.Sprintf("%s was silent for %s, and its machine refused or reset connections", f.Node, silence)
	case support.Restarted:
		return fmt.Sprintf("%s has restarted", f.Node)
	case support.Released:
		return fmt.Sprintf("%s has stepped down, because it reached no majority or no successor", f.Node)
	}
	return fmt.Sprintf("%s was silent for %s, and failover_after is %s", f.Node, silence, f.Limit)
}
