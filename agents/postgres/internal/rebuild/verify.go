package rebuild

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/pages"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/slots"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

// This file has what a standby checks when it takes data from another server.

var labelStart = regexp.MustCompile(`^START WAL LOCATION: (\S+)`)

// verifyClone returns an error if a clone that has not started has damaged pages.
func (r *Rebuilder) verifyClone(ctx context.Context, clone server.Server) error {
	query, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := r.leader.Session.Open(query) // the task's session may have ended during a long clone
	if err != nil {
		return err
	}
	var end uint64
	err = conn.QueryRow(query, "select "+session.SQLFlushed).Scan(&end)
	if err := errors.Join(err, conn.Close(query)); err != nil {
		return err
	}
	return verifyPages(ctx, clone, end, time.Time{})
}

// verifyRewind returns an error if a file that pg_rewind has changed since a time has damaged pages.
func (r *Rebuilder) verifyRewind(ctx context.Context, began time.Time) error {
	end, err := r.local.WAL().MinRecoveryPoint(ctx) // pg_rewind has set it to the end of the leader's WAL
	if err != nil {
		return err
	}
	return verifyPages(ctx, r.local.Server(), end.Offset, began)
}

// verifyPages verifies the files that were copied since a time, from a server that had no WAL beyond the LSN end.
func verifyPages(ctx context.Context, clone server.Server, end uint64, since time.Time) error {
	checker, err := pages.NewChecker(ctx, clone)
	if errors.Is(err, pages.ErrNoChecksums) {
		return nil
	} else if err != nil {
		return err
	}
	label, err := os.ReadFile(clone.Path("backup_label"))
	start := labelStart.FindSubmatch(label)
	if start == nil {
		return errors.Join(fmt.Errorf("%s has no valid backup_label", clone.Data), err)
	}
	damage, err := checker.BeforeReplay(wal.ParseLSN(string(start[1])), end).ModifiedSince(since).CheckAll(ctx)
	if len(damage) > 0 {
		return fmt.Errorf("the source of the data is damaged (%s): repair it, or make an intact copy the primary",
			damage)
	}
	return err
}

// reportDiscardedSlots reports the copy's logical slots that the leader lacks. Neither a rewind nor a clone keeps them,
// and they could not continue on the leader's WAL. The copy must be rebuilt in any case, so an error stops nothing.
func (r *Rebuilder) reportDiscardedSlots(ctx context.Context) {
	own, err := slots.OnDisk(r.local.Server())
	if err != nil {
		r.local.Log().Warn("cannot read the logical slots of the copy", "error", err)
	}
	if len(own) == 0 {
		return
	}
	safe, err := r.leader.querySlots(ctx)
	if err != nil { // the report then names too many slots
		r.local.Log().Warn("cannot read the logical slots of the leader", "error", err)
	}
	if lost := slots.Without(own, safe); len(lost) > 0 {
		r.local.ReportLoss(fmt.Sprintf("logical slot %s is not on the primary of timeline %d, and this copy loses it "+
			"in a rewind or a clone: resynchronize its consumer", strings.Join(lost, ", "), r.leader.Source.Timeline))
	}
}

// querySlots returns the logical slots that the leader has, or is known to have dropped.
func (l *Leader) querySlots(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := l.Session.Open(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	present, err := slots.Query(ctx, conn)
	if err != nil {
		return nil, err
	}
	known, err := slots.QueryKnown(ctx, conn, l.Source.Timeline, l.local.Server())
	return append(known, slots.Names(present)...), err
}
