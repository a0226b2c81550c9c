package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/cairndb/cairn/shard"
)

// A standby gives up WAL first
//
// A standby keeps WAL that it has replayed only for others: for the archive, for copies of slots, and for the standbys
// that it would have as a primary. The primary has the same WAL. If all copies kept it to the end, their disks would
// be full at the same moment, and none could take over.

// walSpace describes the disk of a standby's pg_wal, in bytes.
type walSpace struct {
	size, free uint64
	replayed   uint64 // WAL that the standby still has, and has replayed
}

// walBudget is how much replayed WAL a standby may keep. The zero value sets no limit.
type walBudget struct {
	limited bool
	bytes   uint64
	// exceeded is set if the standby has so much more that it should not wait for the next regular checkpoint.
	exceeded bool
}

// walTrimmer runs beside the task of a standby, because a checkpoint may take minutes.
type walTrimmer struct {
	local       *instance
	copy        shard.Copy
	checkpoints backoff
}

// standbyBudget returns the WAL that fits beside a reserve. Receiving or removing WAL does not change that amount.
func standbyBudget(s walSpace) walBudget {
	reserve := standbyReserveFactor * max(diskReserve(s.size), fullDiskBytes)
	step := reserve / walBudgetSteps
	room := s.replayed + s.free - min(reserve, s.replayed+s.free)
	bytes := room - room%step
	worthwhile := min(step, max(s.free, minTrimBytes))
	return walBudget{limited: true, bytes: bytes, exceeded: s.free < reserve && s.replayed > bytes+worthwhile}
}

// limits returns the parameters that have to replace those in p.
func (b walBudget) limits(p map[string]string) map[string]string {
	limits := map[string]string{}
	if !b.limited {
		return limits
	}
	if parseWALSize(p["wal_keep_size"]) > float64(b.bytes) {
		limits["wal_keep_size"] = fmt.Sprint(b.bytes>>20, "MB")
	}
	forSlots := max(b.bytes, minKeepWALBytes) // a slot whose consumer keeps up stays valid
	if size := parseWALSize(p["max_slot_wal_keep_size"]); size > float64(forSlots) || size < 0 && b.exceeded {
		limits["max_slot_wal_keep_size"] = fmt.Sprint(forSlots>>20, "MB")
	}
	if b.exceeded { // a recycled segment frees no space
		limits["wal_recycle"] = "off"
	}
	return limits
}

// parseWALSize returns the bytes in a value of wal_keep_size or max_slot_wal_keep_size.
func parseWALSize(value string) float64 {
	number, unit := 0.0, "MB"
	_, _ = fmt.Sscanf(value, "%f%s", &number, &unit) // the unit is optional, and PostgreSQL has checked the value
	return number * map[string]float64{"B": 1, "kB": 1 << 10, "MB": 1 << 20, "GB": 1 << 30, "TB": 1 << 40}[unit]
}

// trimWAL keeps the standby within its walBudget, until the result is called.
func (s *standby) trimWAL(ctx context.Context) (stop func()) {
	t := &walTrimmer{local: s.local, copy: s.copy}
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for wait(ctx, upkeepInterval) == nil {
			if err := t.step(ctx); err != nil && ctx.Err() == nil {
				s.local.log.Warn("cannot remove replayed WAL", "error", err)
			}
		}
	}()
	return func() {
		cancel()
		<-done
		s.local.warnings.clear(topicRetention)
		s.local.archiving.update(func(a *archiveSettings) { a.budget = walBudget{} })
	}
}

func (t *walTrimmer) step(ctx context.Context) error {
	st, o := t.local.state.Load(), t.local.observed.load()
	if st.Paused {
		return nil
	} else if !o.streaming {
		return t.relieveFullDisk(ctx, st)
	}
	replayed := o.Held.Position.Offset - min(uint64(o.lag), o.Held.Position.Offset)
	space, oldest, err := t.local.wal.measure(replayed)
	if err != nil {
		return err
	}
	budget := standbyBudget(space)
	t.local.archiving.update(func(a *archiveSettings) { a.budget = budget })
	if p, ok := t.local.wal.readProgress(); ok && p.Next < oldest && budget.bytes < st.KeepWALBytes {
		t.local.warnings.setf(topicRetention, "this standby has no room for the WAL that the archive lacks, "+
			"so a failover may leave a gap in the archive: repair the archive, or make room")
	} else {
		t.local.warnings.clear(topicRetention)
	}
	if !budget.exceeded || st.Delayed || t.checkpoints.isWaiting() {
		return nil
	}
	t.checkpoints.extend()
	t.local.log.Info("removing replayed WAL, because the disk is almost full", "keep_bytes", budget.bytes)
	if err := t.forceRestartpoint(ctx); err != nil {
		return err
	}
	_, oldestNow, err := t.local.wal.measure(replayed)
	if oldestNow > oldest {
		t.checkpoints = backoff{}
	}
	return err
}

// relieveFullDisk lets a standby stream again whose disk is already full. Such a server cannot receive the checkpoint
// that a restartpoint needs, so the agent removes the segments that neither a restart nor a slot needs.
func (t *walTrimmer) relieveFullDisk(ctx context.Context, st *state) error {
	if st.Phase != whole || st.Attached != t.copy.Epoch || st.Delayed || !t.local.server.running() {
		return nil
	}
	if space, _, err := t.local.wal.measure(0); err != nil || space.free >= fullDiskBytes {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	if closeIfOpen(t.local.dialer.connectPeer(ctx, t.copy.Leader.Endpoint)) != nil {
		return nil // without the primary, this may be the last copy of the WAL that the archive lacks
	}
	local, err := t.local.dialer.connect(ctx)
	if err != nil {
		return err
	}
	var replayed, needed uint64
	err = local.QueryRow(ctx, `
		select (pg_last_wal_replay_lsn() - '0/0')::int8,
		       (least(redo_lsn, (select min(restart_lsn) from pg_replication_slots)) - '0/0')::int8
		from pg_control_checkpoint()`).Scan(&replayed, &needed)
	if err := closeIfOpen(local, err); err != nil {
		return err
	}
	space, _, err := t.local.wal.measure(replayed)
	if err != nil {
		return err
	}
	budget := standbyBudget(space)
	t.local.archiving.update(func(a *archiveSettings) { a.budget = budget })
	return errors.Join(t.removeSegments(min(needed, replayed-min(budget.bytes, replayed))), t.local.reconfigure())
}

// removeSegments removes the oldest segments, up to an LSN or to one that waits for the server's own archiver.
func (t *walTrimmer) removeSegments(before uint64) error {
	for _, path := range t.local.wal.files(segmentPattern) {
		start, used, err := readSegmentStart(path)
		info, statErr := os.Stat(path)
		name := filepath.Base(path)
		switch {
		case err != nil || statErr != nil:
			return errors.Join(err, statErr)
		case !used:
			continue
		case start.Offset+uint64(info.Size()) > before || exists(t.local.wal.statusFile(name, readySuffix)):
			return nil
		}
		t.local.log.Info("removing a replayed segment, because the disk is full", "file", name)
		if err := errors.Join(os.Remove(path), os.RemoveAll(t.local.wal.statusFile(name, doneSuffix))); err != nil {
			return err
		}
	}
	return nil
}

// forceRestartpoint makes the server remove WAL. It does that only once for each checkpoint of its primary.
func (t *walTrimmer) forceRestartpoint(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, trimTimeout)
	defer cancel()
	if err := t.local.reconfigure(); err != nil {
		return err
	}
	checkpoint, err := t.checkpointLeader(ctx)
	if err != nil {
		return err
	}
	local, err := t.local.dialer.connect(ctx)
	if err != nil {
		return err
	}
	defer local.Close(ctx)
	err = poll(ctx, func() (bool, error) {
		if !t.local.observed.load().streaming {
			return false, errors.New("the standby has stopped streaming")
		}
		replayed, err := queryReplayed(ctx, local)
		return replayed > checkpoint, err
	})
	if err == nil {
		_, err = local.Exec(ctx, "checkpoint")
	}
	return err
}

// checkpointLeader returns the LSN of a new checkpoint of the primary, or 0 for a foreign primary, which the agent
// does not burden.
func (t *walTrimmer) checkpointLeader(ctx context.Context) (lsn uint64, _ error) {
	if t.copy.Upstream != "" {
		return 0, nil
	}
	conn, err := t.local.dialer.connectPeer(ctx, t.copy.Leader.Endpoint)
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

// measure returns the space of a standby that has replayed up to an LSN, and the start of its oldest segment.
func (d walDir) measure(replayed uint64) (_ walSpace, oldest uint64, _ error) {
	oldest = replayed
	for _, path := range d.files(segmentPattern) {
		start, used, err := readSegmentStart(path)
		if err != nil {
			return walSpace{}, 0, fmt.Errorf("read segment %s: %w", filepath.Base(path), err)
		} else if used {
			oldest = min(oldest, start.Offset)
			break
		}
	}
	var disk syscall.Statfs_t
	err := syscall.Statfs(d.server.path("pg_wal"), &disk)
	block := uint64(disk.Bsize)
	return walSpace{size: disk.Blocks * block, free: disk.Bavail * block, replayed: replayed - oldest}, oldest, err
}
