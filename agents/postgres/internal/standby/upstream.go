package standby

import (
	"context"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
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
	for tasks.Wait(ctx, tasks.Tick) == nil {
		running := s.local.Observed().Streaming || s.local.Dialer().Answers(ctx, upstream)
		if running {
			shutDownAt = 0 // if it has started again, an earlier shutdown record proves nothing
		} else if at, ok := s.local.ObservePosition(ctx); ok && at != end {
			end = at
			if s.local.WAL().EndsWithShutdown(ctx, at) {
				shutDownAt = at.Offset
			}
		}
		s.local.Observe(func(o *local.Observation) { o.Upstream.Running, o.ShutDownAt = running, shutDownAt })
		if running && s.local.State().Phase != durable.Whole {
			_ = tasks.Wait(ctx, local.ProbeInterval) // a clone may take hours, and each probe is a login
		}
	}
}
