package replace

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
)

// A restore and the present data
//
// The archive cannot show that it is complete, or that its newest timeline is the shard's. So a restore in place takes
// the branch from the shard, and --latest compares its result with the WAL that the copies have.

// presentBranch returns the timeline of the shard's latest primary. The history is empty if no copy at hand has it.
func (r *restore) presentBranch(ctx context.Context) wal.Source {
	present := wal.Source{Timeline: shard.Epoch(r.step.History)}
	if at, err := r.primaryPosition(ctx); err == nil { // the leader may have changed since the step began
		present.Timeline = max(present.Timeline, at.Epoch)
	}
	history, err := os.ReadFile(r.local.Server().Path("pg_wal", wal.HistoryName(present.Timeline)))
	if err == nil && r.hasShardData() && string(history) != wal.Placeholder {
		present.History = string(history)
	}
	return present
}

// hasShardData reports whether the copy's WAL was written by the shard's primaries.
func (r *restore) hasShardData() bool {
	st := r.local.State()
	return st.Phase == durable.Whole && !st.Superseded && !r.local.PromotedByHand() &&
		r.local.Server().SystemID() == st.SystemID
}

// checkNothingIsLost refuses the result of --latest if the present data of this copy has later commits.
func (r *restore) checkNothingIsLost(ctx context.Context) error {
	if !r.hasShardData() {
		return nil
	}
	present, err := r.local.WAL().ReadEnd(ctx)
	if err != nil && !r.step.isSource() { // a damaged copy needs the restored data most
		r.local.Log().Warn("cannot compare the restored data with this copy", "error", err)
		return ctx.Err()
	}
	lost := false
	if err == nil {
		lost, err = r.local.WAL().MayHaveCommits(ctx, r.plan.End, present.Position)
	}
	if err != nil {
		return fmt.Errorf("cannot tell whether the present data has later commits than the archive (%w): "+
			"to restore all that the archive has, use --to-lsn %s", err, wal.FormatLSN(r.plan.End.Offset))
	} else if lost {
		return lossError(r.plan.End.Offset, present.Offset)
	}
	return nil
}

// checkArchivedUpTo looks in the archive for the WAL that a stopped primary has written since the first replay. It is
// for a primary that is not the source, because the source may not have received all of that WAL.
func (r *restore) checkArchivedUpTo(ctx context.Context, checkpoint uint64) error {
	if r.local.Repository() == nil {
		return archive.ErrNoRepository
	}
	b, err := r.local.WAL().ReadBranch(shard.Epoch(r.step.History))
	if err != nil {
		return err
	}
	for lsn := r.plan.End.Offset; lsn < b.RoundDown(checkpoint); lsn = b.RoundDown(lsn) + b.SegmentBytes {
		if err := r.archive.FindArchived(ctx, r.local.Repository(), b.Segment(lsn)); err != nil {
			return errors.Join(err, lossError(r.plan.End.Offset, checkpoint))
		}
	}
	return nil
}

func lossError(restored, present uint64) error {
	return fmt.Errorf("the restored data would end at %s, but the database has reached %s: let a primary archive "+
		"the rest or take a new backup, or give up the later commits with --to-lsn %[1]s",
		wal.FormatLSN(restored), wal.FormatLSN(present))
}
