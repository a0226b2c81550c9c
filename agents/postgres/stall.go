package postgres

import (
	"context"
	"slices"
	"time"

	"github.com/cairndb/cairn/shard"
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
	senders []sender
}

// observe records a sample, and returns the replicas that are stalled. Each call counts as stallInterval, whatever the
// clock says, so that a pause of the primary's machine is not blamed on its standbys.
func (d *stallDetector) observe(c shard.Copy, s stallSample) (stalled []uint64) {
	next := stallDetector{}
	for _, m := range c.Members {
		flushed := findSender(s.senders, voterName(m.Replica, c.Epoch)).Flushed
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
func (p *primary) watchStalls(ctx context.Context) error {
	local := session{open: p.local.dialer.connectWithLockTimeout}
	defer local.close()
	var detector stallDetector
	for wait(ctx, stallInterval) == nil {
		c := p.term.members.Load()
		var sample stallSample
		if c.All && quorumRule(*c) != selfName {
			var err error
			if sample, err = p.sampleStalls(ctx, &local); err != nil {
				continue // this says nothing about the standbys, and the monitor reports a primary that does not answer
			}
		}
		if stalled := detector.observe(*c, sample); !slices.Equal(stalled, p.local.observed.load().stalled) {
			p.local.log.Info("the stalled standbys have changed", "replicas", stalled)
			p.local.observed.update(func(o *observation) { o.stalled = stalled })
			c.Notify()
		}
	}
	return ctx.Err()
}

func (p *primary) sampleStalls(ctx context.Context, local *session) (s stallSample, err error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	conn, err := local.get(ctx)
	if err != nil {
		return s, err
	}
	if err := conn.QueryRow(ctx, `
		select `+sqlFlushed+`, exists (select from pg_stat_get_activity(null) where wait_event = 'SyncRep')`,
	).Scan(&s.flushed, &s.waiting); err != nil {
		return s, err
	}
	s.waiting = s.waiting || p.callWaits.Load()
	s.senders, err = querySenders(ctx, conn)
	return s, err
}

// markStalled returns a copy of followers in which the given replicas are stalled, also if they are not connected.
func markStalled(followers []shard.Follower, stalled []uint64) []shard.Follower {
	followers = slices.Clone(followers)
	for _, replica := range stalled {
		if i := slices.IndexFunc(followers, func(f shard.Follower) bool { return f.Replica == replica }); i >= 0 {
			followers[i].CaughtUp, followers[i].Stalled = false, true
		} else {
			followers = append(followers, shard.Follower{Replica: replica, Stalled: true})
		}
	}
	return followers
}
