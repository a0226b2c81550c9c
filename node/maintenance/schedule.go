package maintenance

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"filippo.io/age"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/meta/policy"
	"github.com/cairndb/cairn/meta/shards/backup"
)

// Schedule saves complete snapshots according to the cluster's policy. It is safe for concurrent use.
//
// Each node with a replica of `sys` writes to a directory of its machine, so the snapshots are on three or five
// machines without any transfer. The files are the only state. So a node also notices if they were deleted, or if their
// volume is not mounted.
type Schedule struct {
	suffix   string // ends the names of this node's files, so that nodes and clusters can share a directory
	storeDir string
	hasSys   func() bool
	save     func(ctx context.Context, recipients []string, w io.Writer) error
	now      func() time.Time
	log      *slog.Logger

	wake   chan struct{} // capacity 1
	cancel context.CancelFunc
	done   chan struct{} // closed when run has returned

	mu       sync.Mutex
	policy   *metapb.ClusterPolicy // immutable; nil until it is known
	state    ScheduleState
	dueSince time.Time // since when a snapshot is due; zero if none is scheduled
	failure  error     // of the latest attempt

	expectedBytes uint64 // what the latest attempt has written; used only by run
}

// ScheduleState describes the scheduled snapshots of a node.
type ScheduleState struct {
	Active   bool      // a schedule is set, and applies to this node
	Newest   time.Time // when the newest file was taken; zero if there is none
	Overdue  bool      // a snapshot has been due for longer than snapshotGrace
	Failures uint64    // since the node's start
}

const (
	snapshotPrefix     = "cairn-"
	snapshotTimeLayout = "20060102T150405Z"
)

func (s *Schedule) start() {
	var ctx context.Context
	ctx, s.cancel = context.WithCancel(context.Background())
	s.done = make(chan struct{})
	go func() {
		defer close(s.done)
		s.run(ctx)
	}()
}

// stop ends the background work. A directory that hangs must not keep the node from stopping.
func (s *Schedule) stop() {
	if s.cancel == nil {
		return
	}
	s.cancel()
	select {
	case <-s.done:
	case <-time.After(scheduleStopTimeout):
	}
}

// SetPolicies applies the stored policies. It does not block.
func (s *Schedule) SetPolicies(records []*metapb.PolicyRecord) {
	s.mu.Lock()
	defer s.mu.Unlock()
	next := policy.Cluster(policy.Of(records, 0 /* ks: the whole cluster */)).Cluster
	if old := s.policy; old.GetSnapshots() != next.Snapshots || old.GetSnapshotDir() != next.SnapshotDir ||
		!slices.Equal(old.GetSnapshotRecipients(), next.SnapshotRecipients) {
		signal(s.wake)
	}
	s.policy = next
}

// State returns what the node has last seen. It does not touch the disk, which may hang.
func (s *Schedule) State() ScheduleState {
	s.mu.Lock()
	defer s.mu.Unlock()
	state := s.state
	state.Overdue = state.Active && s.now().Sub(s.dueSince) > snapshotGrace
	return state
}

// Warnings reports a snapshot that has failed, or is overdue.
func (s *Schedule) Warnings() []*clusterpb.Warning {
	state := s.State()
	s.mu.Lock()
	defer s.mu.Unlock()
	newest := "there is none in " + s.policy.GetSnapshotDir()
	if !state.Newest.IsZero() {
		newest = "the newest one is from " + state.Newest.UTC().Format(time.RFC3339)
	}
	switch {
	case state.Active && s.failure != nil:
		return []*clusterpb.Warning{{
			Kind:  "snapshot-failed",
			Cause: fmt.Sprintf("the scheduled snapshot has failed (%v), and %s", s.failure, newest),
			Next:  "remove the cause, or choose another snapshot_dir. The node tries again every minute",
		}}
	case state.Overdue:
		return []*clusterpb.Warning{{
			Kind:  "snapshot-overdue",
			Cause: "the scheduled snapshot has not finished, and " + newest,
			Next:  "check that " + s.policy.GetSnapshotDir() + " answers on that machine, for example with ls",
		}}
	}
	return nil
}

func (s *Schedule) run(ctx context.Context) {
	for {
		var tick <-chan time.Time // a node without a schedule stays idle
		if pause, scheduled := s.step(ctx); scheduled {
			tick = time.After(pause)
		}
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		case <-tick:
		}
	}
}

// step saves a snapshot if one is due, and returns the pause until the next step.
func (s *Schedule) step(ctx context.Context) (pause time.Duration, scheduled bool) {
	p, active := s.activate()
	if !active {
		return scheduleInterval, p.GetSnapshots() != ""
	}
	due, err := s.findDue(p)
	if err == nil && !due.After(s.now()) {
		err = s.saveFile(ctx, p)
		if err == nil {
			due, err = s.findDue(p)
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failure = err
	if err != nil && ctx.Err() == nil {
		s.state.Failures++
		s.log.Warn("the scheduled snapshot has failed", "error", err)
		return scheduleInterval, true
	}
	return min(due.Sub(s.now()), scheduleInterval), true
}

// activate returns the policy, and reports whether this node has to save snapshots.
func (s *Schedule) activate() (_ *metapb.ClusterPolicy, active bool) {
	hasSys := s.hasSys()
	s.mu.Lock()
	defer s.mu.Unlock()
	active = hasSys && s.policy.GetSnapshots() != ""
	if active != s.state.Active {
		s.state.Active, s.dueSince, s.failure = active, s.now(), nil
	}
	return s.policy, active
}

// findDue reads the directory, and returns when the next snapshot is due. One is due at once if there is none.
func (s *Schedule) findDue(p *metapb.ClusterPolicy) (due time.Time, _ error) {
	times, err := s.listFiles(p)
	if err != nil {
		return due, err
	}
	var newest time.Time
	if len(times) > 0 {
		newest = times[len(times)-1]
		due, err = backup.NextTime(p.Snapshots, newest)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.state.Newest = newest
	if !due.IsZero() {
		s.dueSince = due
	} else if s.dueSince.After(s.now()) {
		s.dueSince = s.now()
	}
	return due, err
}

// listFiles returns the times of this node's files, in ascending order. It ignores files from the future, which a wrong
// clock has named, because they would suspend the schedule.
func (s *Schedule) listFiles(p *metapb.ClusterPolicy) (times []time.Time, _ error) {
	entries, err := os.ReadDir(p.SnapshotDir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, e := range entries { // sorted by name, and so by time
		text, isOwn := strings.CutSuffix(strings.TrimPrefix(e.Name(), snapshotPrefix), s.suffixFor(p))
		if at, err := time.Parse(snapshotTimeLayout, text); isOwn && err == nil && !at.After(s.now()) {
			times = append(times, at)
		}
	}
	return times, err
}

// suffixFor returns the end of the names of the files for the present recipients. Files for other recipients neither
// satisfy the schedule nor get deleted, because the operator may have only one of the private keys.
func (s *Schedule) suffixFor(p *metapb.ClusterPolicy) string {
	sum := sha256.Sum256([]byte(strings.Join(slices.Sorted(slices.Values(p.SnapshotRecipients)), ",")))
	return fmt.Sprintf("-%x%s", sum[:8], s.suffix)
}

func (s *Schedule) path(p *metapb.ClusterPolicy, taken time.Time) string {
	return filepath.Join(p.SnapshotDir, snapshotPrefix+taken.UTC().Format(snapshotTimeLayout)+s.suffixFor(p))
}

// saveFile saves a snapshot, and then deletes the oldest ones.
func (s *Schedule) saveFile(ctx context.Context, p *metapb.ClusterPolicy) error {
	store, err := filepath.Abs(s.storeDir)
	if err != nil {
		return err
	}
	if inside, err := filepath.Rel(store, p.SnapshotDir); err == nil && filepath.IsLocal(inside) {
		return fmt.Errorf("%s is inside the store, and would be lost with it", p.SnapshotDir)
	}
	// Any other directory must exist, because it may be on a volume that is not mounted.
	if p.SnapshotDir == policy.Cluster(nil /* stored */).Cluster.SnapshotDir {
		if err := os.MkdirAll(p.SnapshotDir, 0o700); err != nil {
			return err
		}
	}
	if err := checkRoom(p.SnapshotDir, s.expectedBytes); err != nil {
		return err
	}
	path, part := s.path(p, s.now()), filepath.Join(p.SnapshotDir, ".part"+s.suffix)
	if err := s.writeVerified(ctx, p.SnapshotRecipients, part); err != nil {
		_ = os.Remove(part) // the next attempt tries again
		return err
	}
	if err := PlaceSnapshot(part, path); err != nil {
		return err
	}
	s.log.Info("saved a scheduled snapshot", "file", path)
	times, err := s.listFiles(p)
	for _, old := range times[:max(0, len(times)-int(p.SnapshotKeep))] {
		err = cmp.Or(err, os.Remove(s.path(p, old)))
	}
	return err
}

// writeVerified writes a file, syncs it, and reads it again. A further recipient, whose private key is discarded
// afterwards, lets the node decrypt the file.
func (s *Schedule) writeVerified(ctx context.Context, recipients []string, path string) error {
	verifier, err := age.GenerateHybridIdentity()
	if err != nil {
		return err
	}
	_ = os.Remove(path) // if it remains, the file cannot be created
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	w := &sparingWriter{file: f}
	err = s.save(ctx, append(slices.Clip(recipients), verifier.Recipient().String()), w)
	s.expectedBytes = w.written
	if err := cmp.Or(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	_, err = Inspect(path, verifier)
	return err
}

// sparingWriter fails before it fills a disk, which the store and the database may share.
type sparingWriter struct {
	file             *os.File
	written, checked uint64 // in bytes; the writer looks at the disk again when written exceeds checked
}

func (w *sparingWriter) Write(b []byte) (int, error) {
	w.written += uint64(len(b))
	if w.written > w.checked {
		w.checked = w.written + snapshotCheckBytes
		if err := checkRoom(w.file.Name(), snapshotCheckBytes); err != nil {
			return 0, err
		}
	}
	return w.file.Write(b)
}

// checkRoom returns an error unless the disk of a path keeps its reserve after a number of bytes are written.
func checkRoom(path string, bytes uint64) error {
	disk, err := platform.DiskOf(path)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	free, reserve := disk.Total-min(disk.Used, disk.Total), min(disk.Total/10, snapshotReserveBytes)
	if free < reserve+bytes {
		return fmt.Errorf("the disk has %d MiB free, and must keep %d MiB after the snapshot", free>>20, reserve>>20)
	}
	return nil
}
