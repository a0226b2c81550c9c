package session

import (
	"context"
	"sync"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// A primary that is alone
//
// If the primary is the only copy in sync, commits must not wait for any standby. An empty synchronous_standby_names
// would say so, but only the checkpointer switches the waiting off and on. While it is busy, commits would stay blocked
// after the list was emptied, and would not wait after the list was filled again. So the list names conf.SelfName
// instead: a local replication connection, on which the agent acknowledges all WAL that the server has flushed.

// SelfStandby controls the connection conf.SelfName. It outlives the primary's task, because a shutdown has to wait for
// the commits that are in progress. It is safe for concurrent use.
type SelfStandby struct {
	mu     sync.Mutex
	cancel context.CancelFunc // nil unless the goroutine runs
	needed chan struct{}      // closed to start the acknowledgements, and then set to nil
}

// Update makes the connection acknowledge commits if the leader c is alone. Any other leader with an in-sync set keeps
// an idle connection in reserve. A later login could fail: backups may have used up max_wal_senders, or a commit that
// waits for a dead standby may hold a lock on a catalog.
func (s *SelfStandby) Update(d *Dialer, c shard.Copy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	alone, acknowledging := conf.QuorumRule(c) == conf.SelfName, s.needed == nil
	if !c.Mode.All || acknowledging && !alone {
		s.stopLocked()
	}
	if c.Mode.All && s.cancel == nil {
		ctx, cancel := context.WithCancel(context.Background())
		s.cancel = cancel
		s.needed = make(chan struct{})
		go d.runSelfStandby(ctx, s.needed)
	}
	if alone && s.needed != nil {
		close(s.needed)
		s.needed = nil
	}
}

// Stop closes the connection soon. Safety does not depend on when: see holdCommits.
func (s *SelfStandby) Stop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stopLocked()
}

func (s *SelfStandby) stopLocked() {
	if s.cancel != nil {
		s.cancel()
		s.cancel = nil
	}
}

// runSelfStandby keeps the connection open until ctx ends. If that fails, the primary's monitor warns that commits
// wait.
func (d *Dialer) runSelfStandby(ctx context.Context, needed <-chan struct{}) {
	for ctx.Err() == nil {
		start := time.Now()
		err := d.acknowledgeLocally(ctx, needed)
		d.Log.Debug("the local replication connection has ended", "error", err)
		_ = tasks.Wait(ctx, tasks.Tick-time.Since(start))
	}
}

func (d *Dialer) acknowledgeLocally(ctx context.Context, needed <-chan struct{}) error {
	// Without a timeout, the connection outlasts a pause of the agent.
	conn, err := d.Connect(ctx, "replication=true", "application_name="+conf.SelfName, "wal_sender_timeout=0")
	if err != nil {
		return err
	}
	defer conn.Close(context.WithoutCancel(ctx))
	select {
	case <-needed:
	case <-ctx.Done():
		return ctx.Err()
	}
	at, err := identifySystem(ctx, conn)
	if err != nil {
		return err
	}
	stream, err := startStream(ctx, conn.PgConn(), at.Offset)
	for err == nil {
		// A WAL sender releases commits only when it gets an answer, and may have loaded the rule since the last one.
		// So repeat the answer even if nothing has arrived.
		if err = stream.acknowledge(); err == nil {
			err = stream.receive(ctx)
		}
	}
	return err
}
