package checks

import (
	"context"
	"slices"
	"sync"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// Check is shard.Checker.Check. It logs in again, repeats the checks for a takeover and those of the databases, and
// syncs a write. It runs compare meanwhile, which may update the copy's warnings. It may wait for a disk that hangs.
//
// What would block a primary is reported as Blocked, so that a fault of all machines causes no failover.
func (w *Watcher) Check(ctx context.Context, compare func(context.Context)) (shard.Conditions, error) {
	c := w.local.LatestCopy()
	if c == nil || w.local.State().Phase != durable.Whole {
		return w.local.Conditions().With("incomplete", shard.Unfit, "the copy is not complete, or does not follow"), nil
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	brief, cancel := context.WithTimeout(ctx, briefCheckTimeout)
	defer cancel()
	var logins local.LoginResult
	var others sync.WaitGroup
	others.Go(func() { logins = loginProbe{w.local}.logIn(ctx) })
	others.Go(func() { w.databases.checkAll(brief) })
	others.Go(func() { compare(brief) })
	others.Go(w.databases.checkWrite)
	obstacle, err := w.findObstaclesNow(ctx, *c)
	isSilent := err != nil && ctx.Err() != nil
	isCrowded := isSilent && w.local.Server().AgentWaitsForLock() ||
		session.HasCode(err, session.LockNotAvailable, session.TooManyConnections)
	others.Wait()

	found := w.local.Conditions()
	switch {
	case logins.RefusesAll && isUp(w.local.Server()):
		return found.With(local.KindLogins, shard.Blocked, logins.Warning), nil
	case isCrowded: // a promotion releases the locks of a primary that hangs, and ends sessions that are in its way
		return found.With("unreachable", shard.Degraded, "the agent cannot query the server: "+err.Error()), nil
	case isSilent:
		return found.With("unreachable", shard.Blocked, "the server does not answer the agent"), nil
	case err != nil:
		return found.With("unreachable", shard.Unfit, "the agent cannot query the server: "+err.Error()), nil
	}
	found = slices.DeleteFunc(found, func(c shard.Condition) bool { return c.Kind == string(local.TopicObstacle) })
	return found.With(string(local.TopicObstacle), shard.Unfit, obstacle), nil
}

func (w *Watcher) findObstaclesNow(ctx context.Context, c shard.Copy) (string, error) {
	conn, err := w.local.Dialer().ConnectWithLockTimeout(ctx)
	if err != nil {
		return "", err
	}
	defer conn.Close(ctx)
	i := &inspector{local: w.local, archive: w.archive, watcher: w, copy: c, replayChecked: true}
	return i.findObstacles(ctx, conn)
}
