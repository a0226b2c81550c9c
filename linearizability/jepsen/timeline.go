package jepsen

import (
	"context"
	"sync"
	"time"
)

// leaderLog records which node leads the default keyspace over time. It is safe for concurrent use.
type leaderLog struct {
	start time.Time

	mu    sync.Mutex
	marks []LeaderMark
}

const (
	// leaderPollInterval is the polling interval, which is short enough to show an election.
	leaderPollInterval = 500 * time.Millisecond
	// leaderPollTimeout limits a request. During a fault the leader may be unknown.
	leaderPollTimeout = time.Second
)

func newLeaderLog(start time.Time) *leaderLog { return &leaderLog{start: start} }

// watch calls findLeader periodically until ctx ends. If a call fails, the leader is recorded as unknown.
func (m *leaderLog) watch(ctx context.Context, findLeader func(context.Context) (int, error)) {
	tick := time.NewTicker(leaderPollInterval)
	defer tick.Stop()
	for {
		ask, cancel := context.WithTimeout(ctx, leaderPollTimeout)
		node, err := findLeader(ask)
		cancel()
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			node = -1
		}
		m.record(time.Now(), node)
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// record records the leader if it has changed.
func (m *leaderLog) record(at time.Time, node int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if n := len(m.marks); n == 0 || m.marks[n-1].Node != node {
		m.marks = append(m.marks, LeaderMark{At: at.Sub(m.start).Seconds(), Node: node})
	}
}

func (m *leaderLog) all() []LeaderMark {
	m.mu.Lock()
	defer m.mu.Unlock()
	return append([]LeaderMark{}, m.marks...)
}
