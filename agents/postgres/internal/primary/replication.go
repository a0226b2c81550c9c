package primary

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// replication sets the rule by which a primary waits for its standbys, and reports their progress. An adoption needs
// both before the primary has a task.
type replication struct {
	local   *local.Instance
	watcher *checks.Watcher

	// replays has the progress of the standbys, by the pid of their WAL sender. It is used by the task, and by calls
	// that have stopped it.
	replays map[int]local.ReplayProgress
	// evictionLogs limits the messages about a standby that keeps connecting. It has the same users as replays.
	evictionLogs tasks.Pacer
}

// markPrimary records that the server is about to lead, and sets its synchronous_standby_names (see conf.QuorumRule).
func (r *replication) markPrimary(c shard.Copy) error {
	r.local.Data().SetLabel(c.Epoch, datadir.WorthOfLeader(c))
	if err := r.local.Record(durable.Promoted{Epoch: c.Epoch, Async: c.Mode.Async}); err != nil {
		return err
	}
	return r.local.Configure(primaryRole(c, conf.QuorumRule(c)))
}

func primaryRole(c shard.Copy, rule string) local.Role {
	var observers []string
	for _, m := range c.Members {
		if m.Observer {
			observers = append(observers, conf.SlotName(m.Replica))
		}
	}
	return local.Role{Group: c.GroupID, Epoch: c.Epoch, Rule: rule, Observers: strings.Join(observers, ",")}
}

// evictOtherGroups disconnects the standbys of dropped groups. They cannot acknowledge commits, but each of them keeps
// a member from using its slot.
func (r *replication) evictOtherGroups(c shard.Copy, senders []session.Sender) {
	for _, s := range senders {
		if !conf.IsOfOtherGroup(s.Name, c.GroupID) {
			continue
		}
		if !r.evictionLogs.IsWaiting() {
			r.evictionLogs.Extend()
			r.local.Log().Warn("disconnecting a standby of a dropped group: stop it",
				"standby", s.Name, "process", server.ReadProcess(s.PID).Title)
		}
		server.ReadProcess(s.PID).Terminate()
	}
}

// reportFollowers updates the status of a primary. A standby has caught up if it has flushed all WAL that the primary
// had at the previous call, and its replay is not stuck. An observer's replay may stand still on purpose.
func (r *replication) reportFollowers(
	ctx context.Context, conn *pgx.Conn, c shard.Copy, senders []session.Sender,
) error {
	var at shard.Position
	err := conn.QueryRow(ctx, "select "+session.SQLTimeline+", "+session.SQLFlushed).Scan(&at.Epoch, &at.Offset)
	if err != nil {
		return err
	}
	before := r.local.Observed()
	var followers []shard.Follower
	replays := map[int]local.ReplayProgress{}
	for _, m := range c.Members {
		f := shard.Follower{Replica: m.Replica}
		if s := session.FindVoter(senders, c, m.Replica); s.PID != 0 {
			f.CaughtUp = s.Streaming && s.Flushed >= min(before.Held.Position.Offset, at.Offset)
			f.BytesLeft = max(0, int64(at.Offset-s.Flushed))
			if lsn, ok := r.watcher.ObserverReplay(m); ok && m.Observer && s.Replayed == 0 {
				s.Replayed = lsn
			}
			if replay := r.replays[s.PID]; s.Replayed > 0 {
				stuck := replay.Observe(s.Replayed, s.Flushed) && !m.Observer
				f.CaughtUp = f.CaughtUp && !stuck
				f.BytesUnapplied = max(0, int64(s.Flushed-s.Replayed))
				replays[s.PID] = replay
			}
		} else if s := session.FindNonVoter(senders, c, m.Replica); s.PID == 0 {
			if m.Replica == c.Replica {
				continue
			}
			// A locked catalog may hide the progress of a clone, but must not hide that a standby has gone.
			f.BytesLeft, _ = session.CloneRunning.Read(ctx, conn, m.Replica)
			if f.BytesLeft == 0 {
				continue
			}
		} else if s.Replayed > 0 { // a clone or a rewind has ended, and the server catches up
			f.BytesLeft = max(0, int64(at.Offset-s.Replayed))
		} else if err := conn.QueryRow(ctx, `
			select coalesce(max(coalesce(backup_total - backup_streamed, $2)), 0)
			from pg_stat_progress_basebackup join pg_stat_activity using (pid)
			where application_name = $1`, conf.NonVoterName(m.Replica), before.Bytes).Scan(&f.BytesLeft); err != nil {
			return err
		}
		followers = append(followers, f)
	}
	r.replays = replays
	connection := r.local.Config().ClientURL(r.local.Settings().Load(), r.local.ID(), c.Members)
	r.local.Observe(func(o *local.Observation) {
		o.Held.Position = at
		o.Followers = followers
		o.Connection = connection
		o.HealthyAt = time.Now()
		o.Starts = 0
	})
	sameState := func(a, b shard.Follower) bool { return a.Replica == b.Replica && a.CaughtUp == b.CaughtUp }
	if !slices.EqualFunc(before.Followers, followers, sameState) {
		c.Notify()
	}
	return nil
}

// setRule sets synchronous_standby_names to the quorum rule for c, and returns a session that started after the server
// had loaded the rule. commitsWait is false if the setting may have been empty before.
func (r *replication) setRule(ctx context.Context, c shard.Copy, commitsWait bool) (*pgx.Conn, error) {
	r.local.UpdateSelfStandby(c)
	if err := r.markPrimary(c); err != nil {
		return nil, err
	}
	conn, err := r.local.Dialer().ConnectReloaded(ctx)
	if err != nil {
		return nil, err
	}
	// Commits start to wait for standbys only after the checkpointer has reloaded. A checkpoint proves that it has.
	if err = r.checkRule(ctx, conn, c); err == nil && !commitsWait && conf.QuorumRule(c) != "" {
		_, err = conn.Exec(ctx, "checkpoint")
	}
	if err != nil {
		return nil, errors.Join(err, conn.Close(ctx))
	}
	return conn, nil
}

// checkRule fails if the session has not loaded the rule for c.
func (r *replication) checkRule(ctx context.Context, conn *pgx.Conn, c shard.Copy) error {
	if loaded, err := queryRule(ctx, conn); err != nil || loaded == conf.QuorumRule(c) {
		return err
	}
	return fmt.Errorf("the server has not loaded its settings: see %s", r.local.Server().LogFile)
}

func queryRule(ctx context.Context, conn *pgx.Conn) (rule string, err error) {
	err = conn.QueryRow(ctx, "show synchronous_standby_names").Scan(&rule)
	return rule, err
}
