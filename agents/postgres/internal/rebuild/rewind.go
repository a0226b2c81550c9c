package rebuild

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/pages"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// PrepareRewind comes before a copy at a position discards its WAL after the LSN fork, by a rewind or by a clone. It
// saves that WAL if necessary.
func (r *Rebuilder) PrepareRewind(ctx context.Context, fork uint64, at shard.Position) error {
	if _, err := r.placeTablespaces(ctx); err != nil { // pg_rewind would fail halfway, and leave no usable copy
		return err
	}
	if err := r.SetAside(fork, at); err != nil {
		return tasks.AsRefusal(err)
	}
	return nil
}

// Rewind discards the WAL that the leader lacks, and its effects. at is the copy's position. The caller has checked
// local.Instance.ProveReplaceable. If pg_rewind fails, the copy stays partial and is cloned.
//
// pg_rewind replaces each page that the discarded WAL has changed by that of the leader, and verifies none. If it has
// copied damage, the copy is cloned from another standby. Without one, no clone would succeed, and the leader may need
// this copy for its commits. So the copy continues, reports the damage, and keeps the discarded WAL, which has intact
// images of those pages.
func (r *Rebuilder) Rewind(ctx context.Context, at shard.Position) error {
	r.local.Log().Info("rewinding",
		"timeline", at.Epoch, "lsn", wal.FormatLSN(at.Offset), "leader_timeline", r.leader.Source.Timeline)
	r.local.SetActivity("rewinding")
	if err := session.CheckpointAfterPromotion(ctx, r.leader.Session.Conn); err != nil {
		return err
	}
	r.FollowArchive(ctx)
	r.reportDiscardedSlots(ctx)
	hasDonor := session.HasDonor(ctx, r.leader.Session.Conn, r.copy)
	if err := r.local.Stop(ctx, "rewind"); err != nil {
		return err
	}
	images := filepath.Join(r.local.Dir(), "discarded"+datadir.ScratchSuffix)
	defer datadir.RemoveScratch(images)
	if !hasDonor {
		r.savePageImages(images, at)
	}
	err := r.local.Record(durable.RewindBegan{At: at})
	if err != nil {
		return tasks.AsRefusal(err)
	}
	r.rebuiltAt = time.Now()
	files := conf.ReadFiles(r.local.Server())
	var damage pages.Damage
	if err = r.checkpointOwnTimeline(ctx, at.Epoch); err == nil {
		damage, err = r.runRewind(ctx)
	}
	if len(damage) > 0 && hasDonor {
		err = fmt.Errorf("the primary is damaged (%s)", damage)
	}
	r.local.ForgetWritten()
	r.local.LabelRedundant() // pg_rewind has removed the label
	if err := errors.Join(err, conf.WriteFiles(r.local.Server(), files), r.leader.fetchConfig(ctx, r.local.Server()),
		r.local.Server().MarkStandby()); err != nil {
		r.local.Warnings().Setf(local.TopicProblem, "the rewind failed, so the copy is cloned: %v", err)
		return InProgress("cloning")
	}
	err = r.local.Record(durable.RewindEnded{})
	if len(damage) > 0 {
		err = errors.Join(err, r.keepPageImages(images, at, damage), r.archive.RecordDamage(ctx, damage))
	}
	return errors.Join(InProgress("starting after the rewind"), err)
}

// runRewind runs pg_rewind, and returns the damaged pages in the files that it has changed.
func (r *Rebuilder) runRewind(ctx context.Context) (pages.Damage, error) {
	s := r.local.Server()
	control, err := os.Stat(s.Path("global", "pg_control")) // the last file that the server wrote, by the disk's clock
	if err != nil {
		return nil, err
	}
	source := r.leader.toolConninfo(r.copy.Leader.Endpoint) + " " + r.local.Dialer().SessionOptions()
	err = r.leader.RunTool(ctx, s, "pg_rewind", "--target-pgdata", s.Data, "--source-server", source,
		"--no-ensure-shutdown")
	if err != nil {
		return nil, err
	}
	if !disk.Exists(s.Path("backup_label")) { // pg_rewind has found nothing to do
		return nil, nil
	}
	// pg_rewind has set this point to where the leader will write its next record. If that follows the header of a
	// page, it is beyond the last record, and the copy cannot become consistent for as long as the leader is idle.
	end, err := r.local.WAL().MinRecoveryPoint(ctx)
	if err != nil {
		return nil, err
	}
	if wal.MayBeEndOfPageHeader(end.Offset) {
		if err := r.leader.writeRecord(ctx); err != nil { // a new leader writes one anyway
			r.local.Log().Warn("the rewound copy may have to wait for the leader's next write", "error", err)
		}
	}
	return findDamage(ctx, s, end.Offset, control.ModTime(), r.local.VerifiedBytes())
}

// savePageImages copies the WAL that a rewind discards to a scratch directory. A full disk must not prevent the rewind.
func (r *Rebuilder) savePageImages(dir string, at shard.Position) {
	err := datadir.RemoveScratch(dir)
	if err == nil {
		_, err = r.copyWAL(dir, r.leader.ForkPoint(at.Epoch).Offset, at)
	}
	if err != nil {
		err = errors.Join(err, datadir.RemoveScratch(dir))
		r.local.Log().Warn("cannot save the WAL before the rewind", "error", err)
	}
}

// keepPageImages turns the result of savePageImages into kept data, and reports the damage.
func (r *Rebuilder) keepPageImages(images string, at shard.Position, damage pages.Damage) (err error) {
	text := fmt.Sprintf("the primary is damaged (%s), and a rewind has copied that damage", damage)
	kept := r.local.KeptWALDir(at)
	if disk.Exists(images) && !disk.Exists(kept) { // otherwise SetAside has kept the same WAL
		parent := filepath.Dir(kept)
		err = errors.Join(disk.MkdirAll(parent), os.Rename(images, kept), disk.SyncDir(parent))
	}
	if disk.Exists(kept) {
		text += ": the WAL in " + kept + " has earlier images of the pages that it has changed"
	}
	r.local.ReportLoss(text)
	return err
}

// checkpointOwnTimeline writes a checkpoint on a stopped standby, so that its control file has the timeline that it
// last replayed. If the primary of that timeline died before its first checkpoint, pg_rewind would look for the fork on
// an earlier one, and fail. A standby cannot write a checkpoint, but a crash recovery does.
func (r *Rebuilder) checkpointOwnTimeline(ctx context.Context, timeline shard.Epoch) error {
	control, err := r.local.Server().ControlData(ctx)
	if err != nil || control["Latest checkpoint's TimeLineID"] == fmt.Sprint(timeline) {
		return err
	}
	if err := disk.RemoveFile(r.local.Server().Path("standby.signal")); err != nil {
		return err
	}
	// The checkpoint must keep the WAL since the fork.
	args := []string{"--single", "-D", r.local.Server().Data, "--wal_keep_size=1TB"}
	args = slices.Concat(args, r.local.ConfigOption(), []string{"template1"})
	_, err = r.local.Server().Run(ctx, "postgres", args...)
	return err
}

// SetAside saves the WAL that a rewind discards, if it may contain acknowledged commits. That WAL runs from the LSN of
// the fork to the copy's position, and may span several timelines. If all of it was saved, the data is redundant.
func (r *Rebuilder) SetAside(from uint64, at shard.Position) error {
	if !r.copy.Mode.Async && r.local.State().Upstream == "" && r.local.Data().Check(r.local.ProveRedundant) == nil {
		return nil
	}
	dir := r.local.KeptWALDir(at)
	isComplete, err := r.copyWAL(dir, from, at)
	if err != nil {
		return err
	}
	if isComplete { // otherwise a checkpoint has removed a segment, or the volume of the WAL is missing
		r.local.LabelRedundant()
	}
	r.local.Observe(func(o *local.Observation) {
		o.SetAsideDir = dir
		o.Divergence.SetAside = fmt.Sprintf("the WAL from %s to %s of timeline %d is in %s; read it with pg_waldump",
			wal.FormatLSN(from), wal.FormatLSN(at.Offset), at.Epoch, dir)
	})
	r.copy.Notify()
	return nil
}

// copyWAL copies the segments from an LSN up to a position into a directory, and reports whether none was missing.
func (r *Rebuilder) copyWAL(dir string, from uint64, at shard.Position) (isComplete bool, _ error) {
	if err := disk.MkdirAll(dir); err != nil {
		return false, err
	}
	saved := r.local.WAL().Files(wal.HistoryName(at.Epoch))
	ends := map[uint64]uint64{} // of the saved segments, by their start
	for _, path := range r.local.WAL().Files(strings.Repeat("?", 24)) {
		var high, segment uint64
		info, err := os.Stat(path)
		if _, scanErr := fmt.Sscanf(filepath.Base(path)[8:], "%8X%8X", &high, &segment); err != nil || scanErr != nil {
			return false, errors.Join(err, scanErr)
		}
		if start := high<<32 + segment*uint64(info.Size()); start < at.Offset && from < start+uint64(info.Size()) {
			saved = append(saved, path)
			ends[max(start, from)] = start + uint64(info.Size())
		}
	}
	for _, path := range saved {
		if err := disk.CopyFile(path, filepath.Join(dir, filepath.Base(path))); err != nil {
			return false, err
		}
	}
	covered := from
	for ends[covered] > 0 {
		covered = ends[covered]
	}
	return covered >= at.Offset, nil
}
