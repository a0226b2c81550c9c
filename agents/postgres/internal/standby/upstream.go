package standby

import (
	"context"
	"errors"
	"net"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/rebuild"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Following a foreign primary
//
// If shard.Mode.Upstream is set, the copy is an ordinary standby whose leader has no agent. So the copy creates its own
// slot there, and finds out for Cairn whether a promotion is safe. It logs in as server.AgentRole, which the operator
// has created on that primary.

// DropUpstreamSlot frees the WAL that a foreign primary keeps for a deleted copy. That primary may be gone for good, so
// a failure is only logged.
func (f *Follower) DropUpstreamSlot(ctx context.Context, upstream string) {
	ctx, cancel := context.WithTimeout(ctx, 2*session.QueryTimeout)
	defer cancel()
	conn, err := f.local.Dialer().ConnectPeer(ctx, upstream)
	if err == nil {
		defer conn.Close(ctx)
		err = tasks.Poll(ctx, func() (bool, error) {
			_, err := conn.Exec(ctx, rebuild.SQLDropSlot, f.local.UpstreamSlot())
			if session.HasCode(err, session.ObjectInUse) { // its WAL sender has yet to exit
				return false, nil
			}
			return true, err
		})
	}
	if err != nil {
		f.local.Log().Warn("cannot drop the slot on the foreign primary; drop it by hand",
			"primary", upstream, "slot", f.local.UpstreamSlot(), "error", err)
	}
}

// watchUpstream keeps Status.Upstream up to date until ctx ends. It reports that the primary has stopped only together
// with the position that the copy had afterwards.
func (s *task) watchUpstream(ctx context.Context, upstream string) {
	defer s.local.Observe(func(o *local.Observation) { o.Upstream.Running, o.ShutDownAt = false, 0 })
	var end shard.Position // of the WAL, when it was last read
	var shutDownAt uint64
	probingSince := time.Now() // since when the primary answers, although the copy does not stream
	for tasks.Wait(ctx, tasks.Tick) == nil {
		streaming := s.local.Observed().Streaming
		running := streaming || s.local.Dialer().Answers(ctx, upstream)
		if running {
			shutDownAt = 0 // if it has started again, an earlier shutdown record proves nothing
		} else if at, ok := s.local.ObservePosition(ctx); ok && at != end {
			end = at
			if s.local.WAL().EndsWithShutdown(ctx, at) {
				shutDownAt = at.Offset
			}
		}
		s.local.Observe(func(o *local.Observation) { o.Upstream.Running, o.ShutDownAt = running, shutDownAt })
		if streaming || !running {
			probingSince = time.Now()
		}
		_ = tasks.Wait(ctx, upstreamPause(probingSince)) // a clone may take hours, and each probe is a login
	}
}

// upstreamPause returns the pause before the next request to a foreign primary that has been no use since a time. Each
// login costs that server a process, and each refusal some lines of its log.
func upstreamPause(since time.Time) time.Duration { return min(time.Since(since)/2, maxUpstreamPause) }

// isRefusedByUpstream reports whether a step has failed because a foreign primary runs, but does not admit the copy.
func (s *task) isRefusedByUpstream(err error) bool {
	if err == nil || s.copy.Mode.Upstream == "" || !s.local.Observed().LacksLeader {
		return false
	}
	_, isWork := errors.AsType[rebuild.InProgress](err)
	_, isUnreachable := errors.AsType[*net.OpError](err)
	answer, isAnswer := errors.AsType[*pgconn.PgError](err)
	startsOrStops := isAnswer && strings.HasPrefix(answer.Code, "57")
	return !isWork && !isUnreachable && !startsOrStops
}
