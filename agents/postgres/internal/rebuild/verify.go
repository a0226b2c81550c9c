package rebuild

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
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
	damage, err := findDamage(ctx, clone, end, time.Time{}, r.local.VerifiedBytes())
	if len(damage) > 0 {
		return fmt.Errorf("the source of the clone is damaged (%s): repair it, or make an intact copy the primary",
			damage)
	}
	return err
}

// findDamage verifies the files that were copied since a time, from a server that had no WAL beyond the LSN end. It
// adds the bytes that it reads to verified.
func findDamage(
	ctx context.Context, copied server.Server, end uint64, since time.Time, verified *atomic.Int64,
) (pages.Damage, error) {
	checker, err := pages.NewChecker(ctx, copied)
	if errors.Is(err, pages.ErrNoChecksums) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	label, err := os.ReadFile(copied.Path("backup_label"))
	start := labelStart.FindSubmatch(label)
	if start == nil {
		return nil, errors.Join(fmt.Errorf("%s has no valid backup_label", copied.Data), err)
	}
	checker = checker.Counting(verified)
	return checker.BeforeReplay(wal.ParseLSN(string(start[1])), end).ModifiedSince(since).CheckAll(ctx)
}

// reportDiscardedSlots reports the slots of users that the copy has, and the leader lacks. Neither a rewind nor a clone
// keeps them, and they could not continue on the leader's WAL. The copy must be rebuilt in any case, so an error stops
// nothing.
func (r *Rebuilder) reportDiscardedSlots(ctx context.Context) {
	logical, logicalErr := slots.OnDisk(r.local.Server())
	physical, physicalErr := slots.PhysicalOnDisk(r.local.Server())
	if err := errors.Join(logicalErr, physicalErr); err != nil {
		r.local.Log().Warn("cannot read the slots of the copy", "error", err)
	}
	if len(logical) == 0 && len(physical) == 0 {
		return
	}
	safe, err := r.leader.querySlots(ctx)
	if err != nil { // the report then names too many slots
		r.local.Log().Warn("cannot read the slots of the leader", "error", err)
	}
	var lost []string
	for _, name := range slots.Without(logical, safe) {
		lost = append(lost, "logical slot "+name)
	}
	for _, name := range slots.Without(physical, safe) {
		lost = append(lost, "physical slot "+name)
	}
	if len(lost) > 0 {
		r.local.ReportLoss(fmt.Sprintf("%s is not on the primary of timeline %d, and this copy loses it "+
			"in a rewind or a clone: resynchronize its consumer", strings.Join(lost, ", "), r.leader.Source.Timeline))
	}
}

// querySlots returns the physical slots of the leader, and the logical ones that it has or is known to have dropped.
func (l *Leader) querySlots(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, session.QueryTimeout)
	defer cancel()
	conn, err := l.Session.Open(ctx)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	logical, err := slots.Query(ctx, conn)
	if err != nil {
		return nil, err
	}
	var physical []string
	const sql = "select array(select slot_name::text from pg_replication_slots where slot_type = 'physical')"
	if err := conn.QueryRow(ctx, sql).Scan(&physical); err != nil {
		return nil, err
	}
	known, err := slots.QueryKnown(ctx, conn, l.Source.Timeline, l.local.Server())
	return slices.Concat(known, slots.Names(logical), physical), err
}
