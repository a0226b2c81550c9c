package rebuild

import (
	"context"
	"errors"
	"fmt"
	"regexp"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// CloneAttempts tracks the attempts to clone since the copy was last whole. Each attempt costs the primary a
// checkpoint, two segments of WAL and a read of its data. Cairn repeats a failed Follow at once, so this state must
// outlive the standby's task, and even a drop of the copy.
type CloneAttempts struct {
	pauses     tasks.Pacer
	leader     string // the endpoint that was cloned; a new leader resets the backoff
	cause      error  // why the next attempt has to wait
	unreadable string // the primary's file at which the last attempt has failed
	usedDonor  bool   // an attempt has copied a standby
	filledDisk bool   // an attempt was cancelled for lack of room; a backup may be larger than the database
	wasUrgent  bool   // WAL has piled up during an attempt, so the next attempts are not paced
}

var unreadableFile = regexp.MustCompile(`ERROR: could not open (?:file|directory) "(.+?)": Permission denied`)

// prepareClone returns the leader's tablespaces, or an error that explains why no clone can start now. Problems that
// can be detected without cloning, such as a full disk, are rechecked every supervisor.minBackoff, so that the clone
// starts soon after an operator fixes them.
func (r *Rebuilder) prepareClone(ctx context.Context) (all []local.Tablespace, err error) {
	c := r.clones
	if c.leader != r.copy.Leader.Endpoint {
		*c = CloneAttempts{leader: r.copy.Leader.Endpoint}
	}
	if c.pauses.IsWaiting() {
		return nil, c.cause
	}
	if r.leader.cannotRead(ctx, c.unreadable) {
		c.pauses.WaitBriefly()
		return nil, c.cause
	}
	c.unreadable = ""
	if all, err = r.placeTablespaces(ctx); err == nil {
		err = errors.Join(r.local.Dirs().RemoveNewData(), r.checkSpace(ctx, all))
	}
	if tasks.IsRefusal(err) {
		c.cause = err
		c.pauses.WaitBriefly()
	}
	return all, err
}

// onCloneEnded starts the backoff before the next clone, and adds to err when that clone will start. Even a successful
// clone extends the backoff. The backoff is reset only when the copy becomes whole.
func (r *Rebuilder) onCloneEnded(ctx context.Context, err error) error {
	c := r.clones
	if ctx.Err() != nil { // a new epoch has interrupted the clone
		return err
	}
	pause := c.pauses.Extend()
	if err == nil {
		c.cause = errors.New("the last clone did not catch up with the primary, so the next attempt waits")
		return nil
	}
	if path := unreadablePath(err); r.leader.cannotRead(ctx, path) {
		c.unreadable = path
		c.pauses.WaitBriefly()
		c.cause = tasks.Refuse("%w; the next attempt starts when the primary can read that path", err)
	} else {
		c.cause = r.leader.refuseIfReady(ctx, fmt.Errorf("%w; the next attempt starts after %s", err, pause))
	}
	return c.cause
}

// unreadablePath returns the file that the primary could not read for pg_basebackup or for a query, or "".
func unreadablePath(err error) string {
	output := server.StderrOf(err)
	if failed, ok := errors.AsType[*pgconn.PgError](err); ok {
		output = failed.Severity + ": " + failed.Message
	}
	if m := unreadableFile.FindStringSubmatch(output); m != nil {
		return m[1]
	}
	return ""
}
