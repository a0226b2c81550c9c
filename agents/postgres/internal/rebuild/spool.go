package rebuild

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
)

// FollowArchive copies the leader's wal.ArchiveProgress, and spools the segments that only a standby can archive. Call
// it regularly, and before the copy discards its WAL. A failure is no reason to keep the copy from following.
func (r *Rebuilder) FollowArchive(ctx context.Context) {
	if !r.archive.IsInUse() || r.copy.Mode.Upstream != "" {
		return
	}
	if st := r.local.State(); !st.HasData() || st.SystemID != r.leader.Source.SystemID {
		return
	}
	if err := r.copyProgress(ctx); err != nil && ctx.Err() == nil {
		r.local.Log().Debug("cannot follow the leader's archive", "error", err)
	}
}

func (r *Rebuilder) copyProgress(ctx context.Context) error {
	leader, err := r.leader.Session.Get(ctx)
	if err != nil {
		return err
	}
	p, err := archive.QueryProgress(ctx, leader)
	if err != nil {
		return err
	}
	r.archive.ObserveLeader(p)
	if p == nil {
		return nil
	}
	if p.Timeline != r.leader.Source.Timeline || len(p.Gaps) > 0 {
		if err := r.spoolMissing(ctx, leader, *p); err != nil {
			return err
		}
	}
	end := max(r.leader.Source.Flushed, r.local.Observed().Held.Async.Heard.Offset)
	return errors.Join(r.local.WAL().WriteProgress(*p), r.archive.KeepUnarchived(*p, end))
}

// spoolMissing spools the segments that the leader has inherited, but neither has nor has archived.
func (r *Rebuilder) spoolMissing(ctx context.Context, leader *pgx.Conn, p wal.ArchiveProgress) error {
	b, theirs, err := r.leader.queryWAL(ctx, leader)
	if err != nil {
		return err
	}
	ours, err := r.local.WAL().CompleteSegments()
	for _, name := range slices.Sorted(maps.Keys(ours)) {
		lsn := ours[name].Offset
		missing := p.IsInGap(lsn) || lsn >= p.Next && !slices.Contains(theirs, name)
		if missing && b.IsInherited(lsn) && b.Segment(lsn) == name && name > r.lastSpooled {
			if err := errors.Join(r.archive.Spool(name, false /* move */), ctx.Err()); err != nil {
				return err
			}
			r.lastSpooled = name
		}
	}
	return err
}
