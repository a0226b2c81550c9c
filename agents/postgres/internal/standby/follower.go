// Package standby keeps a copy streaming from its leader, or from a foreign primary. next.go decides what a
// copy does that does not stream: above all, whether it is rewound or cloned.
package standby

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/checks"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/rebuild"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// Follower makes a copy follow its leaders. It keeps what must outlast the task of one epoch. Its methods run within
// the calls of the copy.
type Follower struct {
	local   *local.Instance
	archive *archive.Keeper
	watcher *checks.Watcher

	// Used by the task, and by calls that have stopped it.
	clones   rebuild.CloneAttempts
	clients  recentClients
	restarts tasks.Pacer // spaces out the restarts that settings, logical slots and updates require
}

// NewFollower returns the follower of a copy.
func NewFollower(in *local.Instance, k *archive.Keeper, w *checks.Watcher) *Follower {
	return &Follower{local: in, archive: k, watcher: w, clients: recentClients{}}
}

// ForgetClones lets the next clone start at once. No task may be running.
func (f *Follower) ForgetClones() { f.clones = rebuild.CloneAttempts{} }

// Follow accepts the epoch, and starts the task.
func (f *Follower) Follow(ctx context.Context, c shard.Copy) error {
	if old := f.local.LatestCopy(); !f.local.Calls().TaskRuns(c.Epoch) || c.Generation >= old.Generation {
		f.local.SetLatestCopy(c)
	}
	if f.local.Calls().TaskRuns(c.Epoch) {
		return nil
	}
	fenced := f.local.State().Epoch == c.Epoch
	if err := f.local.Accept(ctx, c.Epoch); err != nil {
		return err
	}
	err := f.local.Record(durable.FollowBegan{Lost: c.Lost, Stamp: c.Stamp, Upstream: c.Mode.Upstream})
	if err != nil {
		return err
	}
	f.local.MarkActive()
	leader := rebuild.NewLeader(f.local, c)
	s := &task{
		local:         f.local,
		watcher:       f.watcher,
		rebuilder:     rebuild.New(leader, f.archive, &f.clones),
		leader:        leader,
		copy:          c,
		started:       time.Now(),
		restarts:      &f.restarts,
		afterFailover: fenced,
		clients:       f.clients,
	}
	s.session.Open = func(ctx context.Context) (*pgx.Conn, error) { return f.local.Dialer().Connect(ctx) }
	f.local.Observe(func(o *local.Observation) { o.Upstream.Running = c.Mode.Upstream != "" })
	f.watcher.StartTask(c, s.run)
	return nil
}
