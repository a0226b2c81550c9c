package membership

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/sysrecords"
)

// leaderState is the state of the leader of `sys` in one term.
type leaderState struct {
	term        uint64
	table       *liveness.Table
	policy      liveness.Policy
	recordsRead bool // the records were read at least once
	alarms      [][]byte
	health      []*metapb.NodeHealth
	writing     bool // transitions of an earlier step are still being written
}

// Heartbeat processes the heartbeat of a node, on the leader of `sys`.
func (m *Monitor) Heartbeat(h *metapb.HeartbeatRequest) (*metapb.HeartbeatResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	l, err := m.ensureLeaderState()
	if err != nil {
		return nil, err
	}
	l.table.Heartbeat(m.cfg.Now(), h)
	answer := &metapb.HeartbeatResponse{Own: l.table.Record(h.NodeId), Alarms: l.alarms, Nodes: l.health}
	if h.Brief && len(l.health) > smallCluster && base.NodeID(h.NodeId) != m.cfg.Node {
		answer.Nodes, answer.Brief = nil, true
		for _, n := range l.health {
			if liveness.HasProblem(n) {
				answer.Nodes = append(answer.Nodes, n)
			}
		}
	}
	return answer, nil
}

// ensureLeaderState returns the state of this term, and creates it if necessary. It returns base.NotLeader if this node
// does not lead `sys`. mu must be held.
func (m *Monitor) ensureLeaderState() (*leaderState, error) {
	term, leads := m.cfg.Host.LeadsSys()
	if !leads {
		m.leaderState = nil
		return nil, &base.NotLeader{Range: base.RangeSys}
	}
	if m.leaderState == nil || m.leaderState.term != term {
		assert.Debug(m.leaderState == nil || term > m.leaderState.term,
			"the failure detector returns to an earlier term")
		table, err := liveness.New(m.cfg.Table)
		if err != nil {
			return nil, err
		}
		m.leaderState = &leaderState{term: term, table: table, policy: liveness.PolicyOf(nil)}
		m.dirty.Store(true)
		m.cfg.Logger.Info("failure detector started", "term", term, "window", m.cfg.Table.Window)
	}
	l := m.leaderState
	if m.dirty.Swap(false) || !l.recordsRead {
		if err := m.readSys(l); err != nil {
			m.dirty.Store(true)
			return nil, err
		}
	}
	return l, nil
}

// readSys reads the records from this node's own replica into the table. The replica may lag. That is safe, because a
// transition that is based on an outdated record fails when it is written.
func (m *Monitor) readSys(l *leaderState) error {
	ctx, cancel := context.WithTimeout(m.ctx, base.HeartbeatTimeout)
	defer cancel()
	local := sysrecords.Serializable(m.cfg.Cluster)
	records, err := sysrecords.Nodes(ctx, local)
	if err != nil {
		return err
	}
	policy, err := readPolicy(ctx, local)
	if err != nil {
		return err
	}
	start, end := sysrecords.AlarmSpan()
	alarms, err := sysrecords.List(ctx, local, start, end)
	if err != nil {
		return err
	}
	l.alarms = nil
	for _, kv := range alarms {
		l.alarms = append(l.alarms, kv.Value)
	}
	l.table.SetRecords(m.cfg.Now(), records)
	if !l.recordsRead {
		report, _, _ := m.Health()
		l.table.Inherit(m.cfg.Now(), m.cfg.UnixMicros(), report)
	}
	l.policy, l.recordsRead = liveness.PolicyOf(policy), true
	if l.health == nil {
		l.health = l.table.Health(m.cfg.Now())
	}
	return nil
}

// readPolicy returns the policy of the cluster, which is empty if none was set.
func readPolicy(ctx context.Context, c sysrecords.Reader) (*metapb.PolicyRecord, error) {
	kv, err := sysrecords.Get(ctx, c, sysrecords.PolicyKey(0))
	if err != nil {
		return nil, err
	}
	p := &metapb.PolicyRecord{}
	return p, sysrecords.Decode(kv, p)
}

// run runs the failure detector while this node leads `sys`.
func (m *Monitor) run() {
	timer := time.NewTimer(m.cfg.Step)
	defer timer.Stop()
	lastError := ""
	for {
		select {
		case <-m.ctx.Done():
			return
		case <-m.wake:
		case <-timer.C:
		}
		leads, err := m.step()
		if err != nil && m.ctx.Err() == nil && err.Error() != lastError {
			lastError = err.Error()
			m.cfg.Logger.Warn("cannot read the node records; trying again", "error", err)
		}
		if leads {
			timer.Reset(periodic.Delay(m.cfg.Node, m.cfg.Step))
		}
	}
}

// step steps the table, and starts to write the transitions. The table returns a transition again until the records
// show it, so a failed write is repeated.
func (m *Monitor) step() (leads bool, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	l, err := m.ensureLeaderState()
	var notLeader *base.NotLeader
	if errors.As(err, &notLeader) {
		return false, nil
	}
	if err != nil {
		return true, err
	}
	now := m.cfg.Now()
	assert.Debug(l.recordsRead, "the failure detector judges nodes before it has read their records")
	transitions := l.table.Step(now, m.cfg.UnixMicros(), l.policy)
	l.health = m.recordSlow(l.health, l.table.Health(now))
	if len(transitions) > 0 && !l.writing {
		l.writing = true
		m.wg.Go(func() {
			for i := range transitions {
				m.write(&transitions[i])
			}
			m.mu.Lock()
			assert.Debug(l.writing, "two goroutines write the states of nodes")
			l.writing = false
			m.mu.Unlock()
			m.OnSysChanged()
		})
	}
	return true, nil
}

var errRecordChanged = errors.New("the record has changed")

// write writes one transition, if the record has not changed since it was decided.
func (m *Monitor) write(t *liveness.Transition) {
	assert.Debug(liveness.IsSuccessor(t.Before, t.After),
		"a node's record is replaced by one that does not follow from it")
	id := base.NodeID(t.After.NodeId)
	ctx, cancel := context.WithTimeout(m.ctx, base.RequestTimeout)
	defer cancel()
	after, err := UpdateRecord(ctx, m.cfg.Cluster, id, func(r *metapb.NodeRecord) (*metapb.NodeRecord, error) {
		switch {
		case proto.Equal(r, t.After):
			return r, nil
		case !proto.Equal(r, t.Before):
			return nil, errRecordChanged
		}
		return t.After, nil
	})
	switch {
	case errors.Is(err, errRecordChanged) || m.ctx.Err() != nil:
	case err != nil:
		m.cfg.Logger.Info("cannot write the state of a node; trying again",
			"node", id, "state", liveness.StateName(t.After.State), "error", err)
	default:
		level := slog.LevelInfo
		if t.Event == liveness.Suspected || t.Event == liveness.Failed {
			level = slog.LevelWarn
		}
		m.cfg.Logger.Log(m.ctx, level, "node state changed", "node", id, "event", t.Event,
			"from", liveness.StateName(t.Before.State), "to", liveness.StateName(after.State),
			"reason", t.Reason, "generation", after.Generation, "epoch", after.Epoch)
		m.recordState(after, t.Reason)
	}
}
