package postgres

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

// backoff spaces out attempts that burden the healthy copies, such as clones and restarts. The zero value allows an
// attempt at once.
type backoff struct {
	pause time.Duration
	until time.Time
}

func (b *backoff) isWaiting() bool { return time.Now().Before(b.until) }

// waitBriefly starts the shortest pause, without any effect on the length of later ones.
func (b *backoff) waitBriefly() { b.until = time.Now().Add(minBackoff) }

// extend starts the next pause, which is twice as long as the previous one, and returns its length.
func (b *backoff) extend() time.Duration {
	b.pause = min(max(2*b.pause, minBackoff), maxBackoff)
	b.until = time.Now().Add(b.pause)
	return b.pause
}

// cloneAttempts tracks the attempts to clone since the copy was last whole. Each attempt costs the primary a
// checkpoint, two segments of WAL and a read of its data. Cairn repeats a failed Follow at once, so this state must
// outlive the standby's task, and even a drop of the copy.
type cloneAttempts struct {
	pauses     backoff
	leader     string // the endpoint that was cloned; a new leader resets the backoff
	cause      error  // why the next attempt has to wait
	unreadable string // the primary's file at which the last attempt has failed
}

var unreadableFile = regexp.MustCompile(`ERROR: could not open (?:file|directory) "(.+?)": Permission denied`)

// prepareClone returns the leader's tablespaces, or an error that explains why no clone can start now. Problems that
// can be detected without cloning, such as a full disk, are rechecked every minBackoff, so that the clone starts soon
// after an operator fixes them.
func (r *rebuilder) prepareClone(ctx context.Context) (all []tablespace, err error) {
	c := r.clones
	if c.leader != r.copy.Leader.Endpoint {
		*c = cloneAttempts{leader: r.copy.Leader.Endpoint}
	}
	if c.pauses.isWaiting() {
		return nil, c.cause
	}
	if r.leader.cannotRead(ctx, c.unreadable) {
		c.pauses.waitBriefly()
		return nil, c.cause
	}
	c.unreadable = ""
	if all, err = r.placeTablespaces(ctx); err == nil {
		err = errors.Join(r.local.dirs.removeNewData(), r.checkSpace(ctx, all))
	}
	if isRefusal(err) {
		c.cause = err
		c.pauses.waitBriefly()
	}
	return all, err
}

// onCloneEnded starts the backoff before the next clone, and adds to err when that clone will start. Even a successful
// clone extends the backoff. The backoff is reset only when the copy becomes whole.
func (r *rebuilder) onCloneEnded(ctx context.Context, err error) error {
	c := r.clones
	if ctx.Err() != nil { // a new epoch has interrupted the clone
		return err
	}
	pause := c.pauses.extend()
	if err == nil {
		c.cause = errors.New("the last clone did not catch up with the primary, so the next attempt waits")
		return nil
	}
	if path := unreadablePath(err); r.leader.cannotRead(ctx, path) {
		c.unreadable = path
		c.pauses.waitBriefly()
		c.cause = refuse("%w; the next attempt starts when the primary can read that path", err)
	} else {
		c.cause = r.leader.refuseIfReady(ctx, fmt.Errorf("%w; the next attempt starts after %s", err, pause))
	}
	return c.cause
}

// unreadablePath returns the file that the primary could not read for pg_basebackup or for a query, or "".
func unreadablePath(err error) string {
	output := stderrOf(err)
	if failed, ok := errors.AsType[*pgconn.PgError](err); ok {
		output = failed.Severity + ": " + failed.Message
	}
	if m := unreadableFile.FindStringSubmatch(output); m != nil {
		return m[1]
	}
	return ""
}

// cannotRead reports whether the leader's server lacks the permission for a file or directory.
func (l *leaderLink) cannotRead(ctx context.Context, path string) bool {
	if path == "" {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	_, err := l.session.conn.Exec(ctx, "select pg_read_binary_file($1, 0, 0, true)", path)
	return hasCode(err, noPermission)
}
