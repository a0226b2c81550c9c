package local

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// Positions
//
// The agent asks the server for its position if it can, and reads the files of the WAL otherwise. A failover must not
// depend on a session: a standby replays the locks that its primary held on the catalogs, and then no login succeeds
// until a promotion releases them.

// Output of PostgreSQL's programs.
var rejectedFiles = regexp.MustCompile(`(syntax error|unrecognized configuration parameter \S+) in file \S+ line \d+`)

// FinalPosition returns the end of the WAL of a whole copy whose server runs but no longer receives WAL.
func (in *Instance) FinalPosition(ctx context.Context) (wal.End, error) {
	if in.State().Delayed { // the server knows only the WAL that it has replayed
		return in.wal.ReceivedEnd(ctx)
	}
	queryCtx, cancel := in.server.WithTimeoutOrLockWait(ctx, positionQueryTimeout)
	defer cancel()
	end, err := in.dialer.QueryEnd(queryCtx)
	if err == nil || ctx.Err() != nil || errors.Is(err, server.ErrNotRunning) {
		return end, err
	}
	end, fileErr := in.wal.ReadEnd(ctx)
	if fileErr != nil {
		return end, fmt.Errorf("%w, and its WAL cannot be read: %w", err, fileErr)
	}
	end.NoSession = err
	end.CannotLoad = in.ParseConfigFiles(ctx) != nil
	return end, nil
}

// ObservePosition updates the position in the status of a whole copy that does not stream. Cairn compares these
// positions before a recovery or a promotion.
func (in *Instance) ObservePosition(ctx context.Context) (at shard.Position, ok bool) {
	if in.State().Phase != durable.Whole {
		return at, false
	}
	ctx, cancel := in.server.WithTimeoutOrLockWait(ctx, positionQueryTimeout)
	defer cancel()
	at, err := in.dialer.Position(ctx)
	if err == nil {
		in.Observe(func(o *Observation) { o.Held.Position = at })
	}
	return at, err == nil
}

// leadDelay estimates how long a standby with this WAL needs to become a primary.
func (in *Instance) leadDelay(end wal.End) time.Duration {
	backlog := end.Offset - min(end.Replayed, end.Offset)
	delay := time.Duration(float64(backlog) / replayRate * float64(time.Second))
	stuck := in.Observed().StuckAt
	switch {
	case end.CannotLoad:
		return delay + cannotLeadDelay
	case backlog > 0 && stuck == end.Replayed,
		slices.ContainsFunc(in.server.ReadProcesses(), server.Process.IsSuspended):
		return delay + stuckDelay
	case end.NoSession != nil:
		return delay + positionQueryTimeout
	}
	return delay
}
