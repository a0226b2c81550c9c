package store

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/raftgroup"
)

// snapshots transfers the state of ranges between nodes as table files. They are exported from an engine snapshot and
// sent in chunks over a bulk stream (snapshot_send.go), received into the staging directory (snapshot_recv.go), and
// installed here atomically with the Raft state.
type snapshots struct {
	s      *Store
	out    *semaphore.Weighted
	in     *semaphore.Weighted
	rate   *rate.Limiter  // bytes sent, for all snapshots together
	read   *rate.Limiter  // bytes exported, likewise: a core can export far more than may be sent
	warn   rate.Sometimes // of failed sends, which Raft repeats many times a second
	ctx    context.Context
	cancel context.CancelFunc

	mu      sync.Mutex
	staged  map[string]*staged // partly or fully received, by token
	sending map[sendKey]*sendProgress
	failed  map[sendKey]sendFailure            // recent failures after an export
	formats map[base.NodeID]engine.TableFormat // newest format that each node reads, from its last response to an offer
	stats   SnapshotStats
}

// SnapshotStats counts snapshots since the start.
type SnapshotStats struct {
	Sent, SendFailed, Received, Installed, Resumed uint64
	BytesSent, BytesReceived                       uint64
	Sending, Receiving                             uint32 // current numbers
}

type sendKey struct {
	id base.RangeID
	to base.ReplicaID
}

// sendFailure delays the next snapshot for a replica.
type sendFailure struct {
	at    time.Time
	pause time.Duration
}

// sendProgress is the progress of a snapshot that is being sent. size is 0 until the export is complete.
type sendProgress struct{ sent, size atomic.Uint64 }

// Sending returns the bytes sent and the total bytes of the range's snapshots that this node is sending.
func (s *Store) Sending(id base.RangeID) (sent, size uint64) {
	s.snapshots.mu.Lock()
	defer s.snapshots.mu.Unlock()
	for key, p := range s.snapshots.sending {
		if key.id == id {
			sent, size = sent+p.sent.Load(), size+p.size.Load()
		}
	}
	return sent, size
}

// Receiving returns the ranges whose snapshots are being received or wait to be installed.
func (s *Store) Receiving() (ids []base.RangeID) {
	s.snapshots.mu.Lock()
	defer s.snapshots.mu.Unlock()
	for _, st := range s.snapshots.staged {
		if st.busy && !slices.Contains(ids, st.id) {
			ids = append(ids, st.id)
		}
	}
	return ids
}

// LimitSnapshots sets the total rate at which this node sends snapshots; 0 restores the default.
func (s *Store) LimitSnapshots(bytesPerSecond uint64) {
	if bytesPerSecond == 0 {
		bytesPerSecond = base.SnapshotBytesPerSecond
	}
	if limit := rate.Limit(bytesPerSecond); s.snapshots.rate.Limit() != limit {
		s.snapshots.rate.SetLimit(limit)
		s.snapshots.read.SetLimit(limit)
	}
}

func newSnapshots(s *Store) *snapshots {
	ctx, cancel := context.WithCancel(context.Background())
	return &snapshots{
		s: s, out: semaphore.NewWeighted(engine.SnapshotsInFlight), in: semaphore.NewWeighted(engine.SnapshotsInFlight),
		rate: rate.NewLimiter(base.SnapshotBytesPerSecond, snapshotBurstBytes),
		read: rate.NewLimiter(base.SnapshotBytesPerSecond, snapshotBurstBytes), ctx: ctx, cancel: cancel,
		staged: make(map[string]*staged), sending: make(map[sendKey]*sendProgress),
		failed:  make(map[sendKey]sendFailure),
		formats: make(map[base.NodeID]engine.TableFormat), warn: rate.Sometimes{Interval: snapshotWarnInterval},
	}
}

func (sn *snapshots) stop() { sn.cancel() }

// SnapshotStats returns the counters.
func (s *Store) SnapshotStats() SnapshotStats {
	s.snapshots.mu.Lock()
	defer s.snapshots.mu.Unlock()
	stats := s.snapshots.stats
	stats.Sending = uint32(len(s.snapshots.sending))
	return stats
}

func (sn *snapshots) count(f func(*SnapshotStats)) {
	sn.mu.Lock()
	f(&sn.stats)
	sn.mu.Unlock()
}

// install installs a received snapshot: it replaces all data of the replica and its Raft state in one ingestion. The
// worker calls it after the range's applier has been drained.
func (sn *snapshots) install(ap *raftgroup.Append) error {
	st := sn.stagedSnapshot(ap.Token)
	if st == nil {
		return fmt.Errorf("%s: cannot install snapshot %x: it is not staged", ap.Range, ap.Token)
	}
	subsumedReplicas, view, err := sn.replaceState(ap, st)
	if err != nil {
		return err
	}
	sn.drop(ap.Token)
	if view == nil {
		return nil
	}
	sn.count(func(c *SnapshotStats) { c.Installed++ })
	sn.s.cfg.Logger.Info("snapshot installed", "range", ap.Range, "index", ap.Snapshot.GetIndex())
	sn.s.notifyApplied(Applied{Range: ap.Range})
	sn.s.compactor.signal()
	for _, d := range subsumedReplicas {
		sn.s.endSubsumed(d)
	}
	sn.s.worker(ap.Range).box.put(func(ev *raftgroup.Events) {
		ev.Applied = append(ev.Applied, raftgroup.Applied{
			Range:      ap.Range,
			Index:      view.AppliedIndex,
			Descriptor: view.Descriptor,
		})
	})
	return nil
}

// replaceState ingests a snapshot's tables and the matching Raft state. Local replicas whose ranges were merged into
// the snapshot's end with it, as if this node had applied the merges (merge.go). If the range itself was merged here
// while the snapshot was in transit, replaceState does nothing and returns no view. Otherwise it returns the new one,
// because a merge may end the replica as soon as lifecycleMu is released.
func (sn *snapshots) replaceState(
	ap *raftgroup.Append, st *staged,
) (subsumedReplicas []*metapb.RangeDescriptor, view *apply.View, err error) {
	sn.s.lifecycleMu.Lock()
	defer sn.s.lifecycleMu.Unlock()
	dead, err := readUint(sn.s.eng, keys.RaftTombstone(ap.Range))
	if err != nil || base.ReplicaID(dead) > ap.ReplicaID {
		return nil, nil, err
	}
	if subsumedReplicas, err = sn.s.subsumedReplicas(st.desc); err != nil {
		// A staged snapshot reserves its span, so no other replica can be created there.
		return nil, nil, fmt.Errorf("%s: cannot install the staged snapshot: %w", ap.Range, err)
	}
	excise, err := sn.s.exciseSpan(st.desc, subsumedReplicas)
	if err != nil {
		return nil, nil, err
	}
	own, err := sn.writeRaftTables(st.dir, ap, subsumedReplicas)
	if err != nil {
		return nil, nil, fmt.Errorf("%s: write Raft state of snapshot: %w", ap.Range, err)
	}
	for _, d := range subsumedReplicas {
		sn.s.hideSubsumed(base.RangeID(d.RangeId))
	}
	if err := sn.ingest(ap.Range, append(own, st.paths...), excise); err != nil {
		return nil, nil, err
	}
	view = sn.s.View(ap.Range)
	if view == nil || view.AppliedIndex != ap.Snapshot.GetIndex() || view.AppliedTerm != ap.Snapshot.GetTerm() {
		return nil, nil, &base.Corruption{
			Where: ap.Range.String(),
			Cause: fmt.Errorf("snapshot %x does not contain the announced index and term", ap.Token),
		}
	}
	return subsumedReplicas, view, nil
}

// ingest ingests the tables and publishes the new state. It excludes compaction steps, and reads of the range.
func (sn *snapshots) ingest(id base.RangeID, paths []string, excise engine.Span) error {
	sn.s.compactor.step.Lock()
	defer sn.s.compactor.step.Unlock()
	if old := sn.s.replica(id); old != nil {
		replaced := make(chan struct{})
		defer close(replaced)
		old.replacing.Store(&replaced)
	}
	if err := sn.s.eng.Ingest(paths, excise); err != nil {
		return fmt.Errorf("%s: ingest snapshot: %w", id, err)
	}
	return sn.s.load(id)
}

// writeRaftTables writes the tables that replace the replica's unreplicated state with a HardState and an empty log
// that starts after the snapshot. For each subsumed replica, they contain a tombstone and delete its replicated state.
func (sn *snapshots) writeRaftTables(
	dir string, ap *raftgroup.Append, subsumedReplicas []*metapb.RangeDescriptor,
) (paths []string, err error) {
	raft := tableBuffer{}
	a := appender{hard: map[base.RangeID]termVote{}}
	_, err = a.writeOne(&raft, &raftgroup.Append{
		Range: ap.Range, ReplicaID: ap.ReplicaID, HardState: ap.HardState,
		Truncate: &raftgroup.TruncatedState{Index: ap.Snapshot.GetIndex(), Term: ap.Snapshot.GetTerm()},
	})
	if err == nil {
		err = sn.s.worker(ap.Range).tails.discard(&raft, ap.Range)
	}
	for _, d := range subsumedReplicas {
		if err == nil {
			err = raft.Set(keys.RaftTombstone(base.RangeID(d.RangeId)), uintBytes(nil, uint64(MergedTombstone)))
		}
	}
	if err == nil {
		paths = append(paths, filepath.Join(dir, "raft.sst"))
		err = sn.writeTable(paths[0], keys.UnreplicatedSpan(ap.Range), raft)
	}
	for _, d := range subsumedReplicas {
		if err == nil {
			paths = append(paths, filepath.Join(dir, fmt.Sprintf("subsumed-%d.sst", d.RangeId)))
			err = sn.writeTable(paths[len(paths)-1], keys.RangeLocalSpan(base.RangeID(d.RangeId)), tableBuffer{})
		}
	}
	return paths, err
}

// writeTable writes a table that deletes a span and contains the entries of b.
func (sn *snapshots) writeTable(path string, clear engine.Span, b tableBuffer) error {
	f, err := sn.s.eng.CreateFile(path)
	if err != nil {
		return err
	}
	tw, err := sn.s.eng.NewTable(f, 0)
	if err != nil {
		f.Close()
		return err
	}
	if err := tw.DeleteRange(clear.Start, clear.End); err != nil {
		tw.Close()
		return err
	}
	if err := b.writeTo(tw); err != nil {
		tw.Close()
		return err
	}
	return tw.Close()
}

// export writes the replicated state of a range from an engine snapshot to tables of the given format in dir.
func (sn *snapshots) export(
	r engine.Reader, view *apply.View, dir string, format engine.TableFormat,
) ([]string, error) {
	e := exporter{
		eng:    sn.s.eng,
		dir:    dir,
		format: format,
		pace:   func(n int) error { return sn.s.exec.throttle(sn.ctx, sn.read, n) },
	}
	local := keys.RangeLocalSpan(base.RangeID(view.Descriptor.RangeId))
	for _, span := range apply.Spans(view.Descriptor) {
		// Ingestion excises the data span. The range's local span is deleted by its table.
		if err := e.span(r, span, string(span.Start) == string(local.Start)); err != nil {
			e.abandon()
			return nil, err
		}
	}
	return e.paths, nil
}

// exporter writes spans to tables of limited size.
type exporter struct {
	eng     engine.Engine
	dir     string
	format  engine.TableFormat
	paths   []string
	open    engine.TableWriter
	pace    func(bytes int) error // waits until that many more bytes may be read
	unpaced int                   // bytes read since the last wait
}

func (e *exporter) span(r engine.Reader, span engine.Span, clear bool) error {
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return err
	}
	defer it.Close()
	if clear {
		if err := e.next(); err != nil {
			return err
		}
		if err := e.open.DeleteRange(span.Start, span.End); err != nil {
			return err
		}
	}
	for ok := it.First(); ok; ok = it.Next() {
		if e.open == nil || (!clear && e.open.Size() >= snapshotTableBytes) {
			if err := e.next(); err != nil {
				return err
			}
		}
		v, err := it.Value()
		if err != nil {
			return err
		}
		if err := e.open.Set(it.Key(), v); err != nil {
			return err
		}
		if e.unpaced += len(it.Key()) + len(v); e.unpaced >= snapshotChunkBytes {
			if err := e.throttle(); err != nil {
				return err
			}
		}
	}
	if err := it.Error(); err != nil {
		return err
	}
	return e.finish()
}

// throttle waits until the bytes read so far are within the rate. A value may exceed the burst size.
func (e *exporter) throttle() error {
	for e.unpaced > 0 {
		n := min(e.unpaced, snapshotBurstBytes)
		if err := e.pace(n); err != nil {
			return err
		}
		e.unpaced -= n
	}
	return nil
}

func (e *exporter) next() error {
	if err := e.finish(); err != nil {
		return err
	}
	path := filepath.Join(e.dir, fmt.Sprintf("%06d.sst", len(e.paths)))
	create := e.eng.CreateScratch
	if len(e.paths)*snapshotTableBytes >= snapshotScratchBytes {
		create = e.eng.CreateFile
	}
	f, err := create(path)
	if err != nil {
		return err
	}
	if e.open, err = e.eng.NewTable(f, e.format); err != nil {
		f.Close()
		return err
	}
	e.paths = append(e.paths, path)
	return nil
}

func (e *exporter) finish() error {
	if e.open == nil {
		return nil
	}
	tw := e.open
	e.open = nil
	return tw.Close()
}

func (e *exporter) abandon() {
	if e.open != nil {
		_ = e.open.Close() // the directory is deleted, and the first error is returned
		e.open = nil
	}
}

// tableBuffer collects the few entries of a Raft table, to write them in order.
type tableBuffer struct{ kvs []kv }

type kv struct{ key, value []byte }

// Set implements engine.Writer.
func (b *tableBuffer) Set(key, value []byte) error {
	b.kvs = append(b.kvs, kv{slices.Clone(key), slices.Clone(value)})
	return nil
}

// Delete implements engine.Writer. It does nothing, because the table's DeleteRange already deletes the whole span.
func (b *tableBuffer) Delete([]byte) error { return nil }

// DeleteRange implements engine.Writer; see Delete.
func (b *tableBuffer) DeleteRange(_, _ []byte) error { return nil }

func (b *tableBuffer) writeTo(tw engine.TableWriter) error {
	slices.SortFunc(b.kvs, func(x, y kv) int { return bytes.Compare(x.key, y.key) })
	for _, x := range b.kvs {
		if err := tw.Set(x.key, x.value); err != nil {
			return err
		}
	}
	return nil
}
