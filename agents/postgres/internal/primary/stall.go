package primary

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// stallDetector finds the voters that hold up commits. It has the progress of each voter that lacks WAL, by replica.
type stallDetector map[uint64]voterProgress

type voterProgress struct {
	flushed uint64        // the highest LSN that the voter has acknowledged
	silence time.Duration // for how long something has waited without a higher one
}

// stallSample is the state of a primary's replication at one moment.
type stallSample struct {
	flushed uint64 // the end of the primary's WAL
	waiting bool   // a commit, Lead or Confirm waits for standbys
	senders []session.Sender
}

// observe records a sample, and returns the replicas that are stalled. Each call counts as stallInterval, whatever the
// clock says, so that a pause of the primary's machine is not blamed on its standbys.
func (d *stallDetector) observe(c shard.Copy, s stallSample) (stalled []uint64) {
	next := stallDetector{}
	for _, m := range c.Members {
		flushed := session.FindVoter(s.senders, c, m.Replica).Flushed
		if !s.waiting || !m.Voter || m.Replica == c.Replica || flushed >= s.flushed {
			continue
		}
		progress, wasBehind := (*d)[m.Replica]
		if wasBehind && flushed <= progress.flushed {
			progress.silence += stallInterval
		} else {
			progress = voterProgress{flushed: flushed}
		}
		next[m.Replica] = progress
		if progress.silence >= shard.StallTimeout {
			stalled = append(stalled, m.Replica)
		}
	}
	*d = next
	return stalled
}

// watchStalls reports stalled voters to Cairn until ctx ends. It has its own session, because commits wait for its
// result, and the monitor may be busy with its upkeep.
func (p *Task) watchStalls(ctx context.Context) error {
	own := session.Session{Open: p.local.Dialer().ConnectWithLockTimeout}
	defer own.Close()
	var detector stallDetector
	for interval := stallInterval; tasks.Wait(ctx, interval) == nil; {
		c := p.term.Members.Load()
		interval = stallInterval
		if !c.Mode.All { // no standby can stall the commits
			interval = tasks.Aligned(tasks.Tick)
		}
		var sample stallSample
		if c.Mode.All && conf.QuorumRule(*c) != conf.SelfName {
			var err error
			if sample, err = p.sampleStalls(ctx, &own); err != nil {
				continue // this says nothing about the standbys, and the monitor reports a primary that does not answer
			}
		}
		if stalled := detector.observe(*c, sample); !slices.Equal(stalled, p.local.Observed().Stalled) {
			p.local.Log().Info("the stalled standbys have changed", "replicas", stalled)
			p.local.Observe(func(o *local.Observation) { o.Stalled = stalled })
			c.Notify()
		}
	}
	return ctx.Err()
}

func (p *Task) sampleStalls(ctx context.Context, own *session.Session) (s stallSample, err error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := own.Get(ctx)
	if err != nil {
		return s, err
	}
	if err := conn.QueryRow(ctx, `
		select `+session.SQLFlushed+`, exists (select from pg_stat_get_activity(null) where wait_event = 'SyncRep')`,
	).Scan(&s.flushed, &s.waiting); err != nil {
		return s, err
	}
	s.waiting = s.waiting || p.callWaits.Load()
	if s.waiting {
		s.senders, err = session.QuerySenders(ctx, conn)
	}
	return s, err
}
