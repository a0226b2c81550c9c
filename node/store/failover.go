package store

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/raftgroup/support"
)

// SetFailoverAfter sets how long ranges wait for a silent leader, by keyspace. Keyspace 0 stands for all that are not
// listed. The change also applies to ranges that are waiting. The map must not be modified afterwards.
func (s *Store) SetFailoverAfter(limits map[base.KeyspaceID]time.Duration) {
	s.failoverAfter.Store(&limits)
}

// FailoverAfter returns how long the ranges of a keyspace wait for a silent leader. It is 0 before SetFailoverAfter,
// and until the cluster version has reached base.VersionPatience.
func (s *Store) FailoverAfter(ks base.KeyspaceID) time.Duration {
	limits := s.failoverAfter.Load()
	if limits == nil || !s.patient.Load() {
		return 0
	}
	if limit, ok := (*limits)[ks]; ok {
		return limit
	}
	return (*limits)[0]
}

// FailoverAfter implements raftgroup.Supports.
func (p *supports) FailoverAfter(ks base.KeyspaceID) time.Duration { return p.s.FailoverAfter(ks) }

// OnRefused records that the machine of a node has refused or reset a connection. If the node also stops requesting
// support, its ranges do not wait for it.
func (s *Store) OnRefused(node base.NodeID) {
	p := s.supports
	p.mu.Lock()
	defer p.mu.Unlock()
	p.notifyLoops(endedPromises(p.sup.Refused(node)), nil, nil)
}

// failoverLog has the recent failovers in which this node has voted. All ranges that a node loses at once are one
// entry.
type failoverLog struct {
	mu      sync.Mutex
	entries []failoverEntry // the oldest first; at most keptFailovers
	total   uint64
}

type failoverEntry struct {
	raftgroup.Failover
	at base.Instant
}

func (s *Store) recordFailover(f raftgroup.Failover) {
	log, now := &s.failovers, s.Now()
	log.mu.Lock()
	defer log.mu.Unlock()
	if slices.ContainsFunc(log.entries, func(e failoverEntry) bool {
		return e.Node == f.Node && now.Sub(e.at) < liveness.SameFailover
	}) {
		return
	}
	s.cfg.Logger.Info("replacing the leaders of a node", "node", f.Node, "reason", FailoverEvidence(f))
	log.entries = append(log.entries[max(0, len(log.entries)-keptFailovers+1):], failoverEntry{f, now})
	log.total++
}

// Failovers returns the failovers of the given period in which this node has voted, the oldest first, and the number
// of all since the start.
func (s *Store) Failovers(period time.Duration) (recent []*metapb.Failover, total uint64) {
	log := &s.failovers
	log.mu.Lock()
	defer log.mu.Unlock()
	for _, e := range log.entries {
		if age := s.Now().Sub(e.at); age < period {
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
