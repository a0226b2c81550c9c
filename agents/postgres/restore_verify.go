package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/cairndb/cairn/shard"
)

// A restore and the present data
//
// The archive cannot show that it is complete, or that its newest timeline is the shard's. So a restore in place takes
// the branch from the shard, and --latest compares its result with the WAL that the copies have.

// presentBranch returns the timeline of the shard's latest primary. The history is empty if no copy at hand has it.
func (r *restore) presentBranch(ctx context.Context) source {
	present := source{Timeline: shard.Epoch(r.step.History)}
	if at, err := r.primaryPosition(ctx); err == nil { // the leader may have changed since the step began
		present.Timeline = max(present.Timeline, at.Epoch)
	}
	history, err := os.ReadFile(r.local.server.path("pg_wal", historyName(present.Timeline)))
	if err == nil && r.hasShardData() && string(history) != placeholder {
		present.History = string(history)
	}
	return present
}

// hasShardData reports whether the copy's WAL was written by the shard's primaries.
func (r *restore) hasShardData() bool {
	st := r.local.state.Load()
	return st.Phase == whole && !st.Superseded && !r.local.promotedByHand() && r.local.server.systemID() == st.SystemID
}

// checkNothingIsLost refuses the result of --latest if the present data of this copy has later commits.
func (r *restore) checkNothingIsLost(ctx context.Context) error {
	if !r.hasShardData() {
		return nil
	}
	present, err := r.local.wal.readEnd(ctx)
	if err != nil && !r.step.isSource() { // a damaged copy needs the restored data most
		r.local.log.Warn("cannot compare the restored data with this copy", "error", err)
		return ctx.Err()
	}
	lost := false
	if err == nil {
		lost, err = r.local.wal.mayHaveCommits(ctx, r.plan.End, present.Position)
	}
	if err != nil {
		return fmt.Errorf("cannot tell whether the present data has later commits than the archive (%w): "+
			"to restore all that the archive has, use --to-lsn %s", err, formatLSN(r.plan.End.Offset))
	} else if lost {
		return lossError(r.plan.End.Offset, present.Offset)
	}
	return nil
}

// mayHaveCommits reports whether the server's WAL, which ends at end, may have a commit after a position. It reads at
// most the last segment, which a primary begins with its shutdown checkpoint, and never archives.
func (d walDir) mayHaveCommits(ctx context.Context, after, end shard.Position) (bool, error) {
	if end.Epoch < after.Epoch || end.Epoch == after.Epoch && end.Offset <= after.Offset {
		return false, nil
	}
	b, err := d.readBranch(end.Epoch)
	if err != nil || b.roundDown(end.Offset-1) > after.Offset || after.Offset > b.end(after.Epoch) {
		return true, err
	}
	out, err := d.server.run(ctx, "pg_waldump", "--path", d.server.path("pg_wal"), "--timeline", fmt.Sprint(end.Epoch),
		"--start", formatLSN(after.Offset), "--end", formatLSN(end.Offset), "--rmgr", "Transaction")
	return strings.Contains(out, "desc: COMMIT") || strings.Contains(out, "desc: PREPARE"), err
}

// checkArchivedUpTo looks in the archive for the WAL that a stopped primary has written since the first replay. It is
// for a primary that is not the source, because the source may not have received all of that WAL.
func (r *restore) checkArchivedUpTo(ctx context.Context, checkpoint uint64) error {
	if r.local.repository() == nil {
		return errNoRepository
	}
	b, err := r.local.wal.readBranch(shard.Epoch(r.step.History))
	if err != nil {
		return err
	}
	for lsn := r.plan.End.Offset; lsn < b.roundDown(checkpoint); lsn = b.roundDown(lsn) + b.segmentBytes {
		if err := r.archive.findArchived(ctx, r.local.repository(), b.segment(lsn)); err != nil {
			return errors.Join(err, lossError(r.plan.End.Offset, checkpoint))
		}
	}
	return nil
}

func lossError(restored, present uint64) error {
	return fmt.Errorf("the restored data would end at %s, but the database has reached %s: let a primary archive "+
		"the rest or take a new backup, or give up the later commits with --to-lsn %[1]s",
		formatLSN(restored), formatLSN(present))
}
