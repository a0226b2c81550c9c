package standby

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"github.com/cairndb/cairn/agents/postgres/internal/archive"
	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/agents/postgres/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// walTrimmer runs beside the task of a standby, because a checkpoint may take minutes.
type walTrimmer struct {
	local       *local.Instance
	copy        shard.Copy
	checkpoints tasks.Pacer
}

// trimWAL keeps the standby within its conf.WALBudget, until the result is called.
func (s *task) trimWAL(ctx context.Context) (stop func()) {
	t := &walTrimmer{local: s.local, copy: s.copy}
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for tasks.Wait(ctx, tasks.Aligned(tasks.UpkeepInterval)) == nil {
			if err := t.step(ctx); err != nil && ctx.Err() == nil {
				s.local.Log().Warn("cannot remove replayed WAL", "error", err)
			}
		}
	}()
	return func() {
		cancel()
		<-done
		s.local.Warnings().Clear(local.TopicRetention)
		s.local.SetWALBudget(conf.WALBudget{})
	}
}

func (t *walTrimmer) step(ctx context.Context) error {
	st, o := t.local.State(), t.local.Observed()
	if st.Paused {
		return nil
	} else if !o.Streaming {
		return t.relieveFullDisk(ctx, st)
	}
	replayed := o.Held.Position.Offset - min(uint64(o.Lag), o.Held.Position.Offset)
	space, oldest, err := t.local.WAL().Measure(replayed)
	if err != nil {
		return err
	}
	budget := archive.StandbyBudget(space)
	t.local.SetWALBudget(budget)
	if p, ok := t.local.WAL().ReadProgress(); ok && p.Next < oldest && budget.Bytes < st.KeepWALBytes {
		t.local.Warnings().Setf(local.TopicRetention, "this standby has no room for the WAL that the archive lacks, "+
			"so a failover may leave a gap in the archive: repair the archive, and make room for %s",
			t.local.Server().Path("pg_wal"))
	} else {
		t.local.Warnings().Clear(local.TopicRetention)
	}
	if !budget.Exceeded || st.Delayed || t.checkpoints.IsWaiting() {
		return nil
	}
	t.checkpoints.Extend()
	t.local.Log().Info("removing replayed WAL, because the disk is almost full", "keep_bytes", budget.Bytes)
	// Both checkpoints take as long as the disks need, but they are pointless without the stream.
	if err := tasks.RunWatched(ctx, tasks.UpkeepInterval, t.checkStream, t.forceRestartpoint); err != nil {
		return err
	}
	_, oldestNow, err := t.local.WAL().Measure(replayed)
	if oldestNow > oldest {
		t.checkpoints = tasks.Pacer{}
	}
	return err
}

// relieveFullDisk lets a standby stream again whose disk is already full. Such a server cannot receive the checkpoint
// that a restartpoint needs, so the agent removes the segments that neither a restart nor a slot needs.
func (t *walTrimmer) relieveFullDisk(ctx context.Context, st durable.State) error {
	if st.Phase != durable.Whole || st.Attached != t.copy.Epoch || st.Delayed || !t.local.Server().Running() {
		return nil
	}
	if space, _, err := t.local.WAL().Measure(0); err != nil || space.Free >= archive.FullDiskBytes {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, server.InspectTimeout)
	defer cancel()
	if session.CloseIfOpen(t.local.Dialer().ConnectPeer(ctx, t.copy.Leader.Endpoint)) != nil {
		return nil // without the primary, this may be the last copy of the WAL that the archive lacks
	}
	own, err := t.local.Dialer().Connect(ctx)
	if err != nil {
		return err
	}
	var replayed, needed uint64
	err = own.QueryRow(ctx, `
		select (pg_last_wal_replay_lsn() - '0/0')::int8,
		       (least(redo_lsn, (select min(restart_lsn) from pg_replication_slots)) - '0/0')::int8
		from pg_control_checkpoint()`).Scan(&replayed, &needed)
	if err := session.CloseIfOpen(own, err); err != nil {
		return err
	}
	space, _, err := t.local.WAL().Measure(replayed)
	if err != nil {
		return err
	}
	budget := archive.StandbyBudget(space)
	t.local.SetWALBudget(budget)
	return errors.Join(t.removeSegments(min(needed, replayed-min(budget.Bytes, replayed))), t.local.Reconfigure())
}

// removeSegments removes the oldest segments, up to an LSN or to one that waits for the server's own archiver.
func (t *walTrimmer) removeSegments(before uint64) error {
	for _, path := range t.local.WAL().Files(wal.SegmentPattern) {
		start, used, err := wal.ReadSegmentStart(path)
		info, statErr := os.Stat(path)
		name := filepath.Base(path)
		switch {
		case err != nil || statErr != nil:
			return errors.Join(err, statErr)
		case !used:
			continue
		case start.Offset+uint64(info.Size()) > before ||
			disk.Exists(t.local.WAL().StatusFile(name, wal.ReadySuffix)):
			return nil
		}
		t.local.Log().Info("removing a replayed segment, because the disk is full", "file", name)
		status := t.local.WAL().StatusFile(name, wal.DoneSuffix)
		if err := errors.Join(disk.RemoveFile(path), disk.RemoveFile(status)); err != nil {
			return err
		}
	}
	return nil
}

func (t *walTrimmer) checkStream() error {
	if !t.local.Observed().Streaming {
		return errors.New("the standby has stopped streaming")
	}
	return nil
}

// forceRestartpoint makes the server remove WAL. It does that only once for each checkpoint of its primary.
func (t *walTrimmer) forceRestartpoint(ctx context.Context) error {
	if err := t.local.Reconfigure(); err != nil {
		return err
	}
	checkpoint, err := t.checkpointLeader(ctx)
	if err != nil {
		return err
	}
	own, err := t.local.Dialer().Connect(ctx)
	if err != nil {
		return err
	}
	defer own.Close(ctx)
	err = tasks.Poll(ctx, func() (bool, error) {
		replayed, err := session.QueryReplayed(ctx, own)
		return replayed > checkpoint, err
	})
	if err == nil {
		_, err = own.Exec(ctx, "checkpoint")
	}
	return err
}

// checkpointLeader returns the LSN of a new checkpoint of the primary, or 0 for a foreign primary, which the agent
// does not burden.
func (t *walTrimmer) checkpointLeader(ctx context.Context) (lsn uint64, _ error) {
	if t.copy.Mode.Upstream != "" {
		return 0, nil
	}
	conn, err := t.local.Dialer().ConnectPeer(ctx, t.copy.Leader.Endpoint)
	if err != nil {
		return 0, err
	}
	defer conn.Close(ctx)
	if _, err := conn.Exec(ctx, "checkpoint"); err != nil {
		return 0, err
	}
	err = conn.QueryRow(ctx, "select (checkpoint_lsn - '0/0')::int8 from pg_control_checkpoint()").Scan(&lsn)
	return lsn, err
}
