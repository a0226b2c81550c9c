package membership

import (
	"context"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/node/sysrecords"
)

// heartbeatLoop sends a heartbeat about every interval, each with a timeout. Each node has a different phase, so
// that the heartbeats of many nodes do not arrive at the same time.
func (m *Monitor) heartbeatLoop() {
	timer := time.NewTimer(0)
	defer timer.Stop()
	due := m.cfg.Now()
	answered := due // time of the last answer, or of the last call of OnUnanswered
	lastError := ""
	for seq := uint64(1); ; seq++ {
		select {
		case <-timer.C:
		case <-m.beatNow:
		case <-m.ctx.Done():
			return
		}
		load := m.cfg.Host.MeasureLoad(max(0, m.cfg.Now().Sub(due)))
		m.load.Store(load)
		err := m.sendHeartbeat(seq, load)
		switch {
		case err == nil:
			answered = m.cfg.Now()
			m.beats.answered.Add(1)
		case m.ctx.Err() != nil:
			return
		case m.cfg.Now().Sub(answered) >= m.cfg.Table.Window:
			answered = m.cfg.Now()
			m.cfg.Host.OnUnanswered()
		}
		if err != nil && m.ctx.Err() == nil {
			m.beats.unanswered.Add(1)
		}
		switch {
		case err == nil && lastError != "":
			m.cfg.Logger.Info("heartbeat succeeded after failures")
			lastError = ""
		case err != nil && lastError != err.Error():
			lastError = err.Error()
			m.cfg.Logger.Info("heartbeat failed", "error", err)
		}
		pause := periodic.Delay(m.cfg.Node, m.cfg.Interval)
		due = m.cfg.Now().Add(pause)
		timer.Reset(pause)
	}
}

// sendHeartbeat sends a heartbeat and keeps the answer.
func (m *Monitor) sendHeartbeat(seq uint64, load *metapb.NodeLoad) error {
	// Allow twice the duration of the previous heartbeat, because on slow links finding the leader may take longer than
	// the usual timeout.
	ctx, cancel := context.WithTimeout(m.ctx, max(base.HeartbeatTimeout, min(2*m.lastBeatTook, m.cfg.Table.Window)))
	defer cancel()
	defer func(start base.Instant) { m.lastBeatTook = m.cfg.Now().Sub(start) }(m.cfg.Now())
	answer, leader, err := m.cfg.Cluster.Heartbeat(ctx, &metapb.HeartbeatRequest{
		NodeId:      uint64(m.cfg.Node),
		Incarnation: uint64(m.cfg.Incarnation),
		Epoch:       m.cfg.Host.Epoch(),
		Seq:         seq,
		Address:     m.cfg.Address,
		Version:     m.cfg.Version,
		Load:        load,
		Heard:       m.cfg.Host.PeerReports(),
		Brief:       int64(m.cfg.Now()) >= m.wantsAllUntil.Load(),
	})
	if err != nil {
		return err
	}
	if len(answer.Nodes) > 0 || answer.Brief {
		next := &report{
			nodes:      answer.Nodes,
			brief:      answer.Brief,
			reporter:   leader,
			receivedAt: m.cfg.Now(),
			replaced:   make(chan struct{}),
		}
		if previous := m.last.Swap(next); previous != nil {
			close(previous.replaced)
		}
	}
	alarms, err := sysrecords.Alarms(answer.Alarms)
	if err != nil {
		return err
	}
	m.cfg.Host.OnHeartbeat(answer.Own, alarms)
	return nil
}
