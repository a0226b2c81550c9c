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
	"github.com/cairndb/cairn/internal/assert"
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
	store        *Store
	sendSlots    *semaphore.Weighted
	receiveSlots *semaphore.Weighted
	sendRate     *rate.Limiter  // limits the bytes that all snapshots together send
	exportRate   *rate.Limiter  // limits the bytes exported, because exporting is much faster than sending
	warn         rate.Sometimes // limits warnings about failed sends, which Raft retries many times a second
	ctx          context.Context
	cancel       context.CancelFunc

	mu      sync.Mutex
	staged  map[string]*staged // partly or fully received, by token
	sending map[sendKey]*sendProgress
	failed  map[sendKey]sendFailure            // recent failures after an export
	formats map[base.NodeID]engine.TableFormat // newest format that each node reads, from its last response to an offer
	stats   SnapshotStats

	creating []*metapb.RangeDescriptor // see reserveSpans
}

// SnapshotStats counts snapshots since the start.
type SnapshotStats struct {
	Sent, SendFailed, Received, Installed, Resumed uint64
	BytesSent, BytesReceived                       uint64
	Sending, Receiving                             uint32 // current numbers
}

type sendKey struct {
	id      base.RangeID
	replica base.ReplicaID
}

// sendFailure delays the next snapshot for a replica.
type sendFailure struct {
	failedAt time.Time
	pause    time.Duration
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
	if limit := rate.Limit(bytesPerSecond); s.snapshots.sendRate.Limit() != limit {
		s.snapshots.sendRate.SetLimit(limit)
		s.snapshots.exportRate.SetLimit(limit)
	}
}

func newSnapshots(s *Store) *snapshots {
	ctx, cancel := context.WithCancel(context.Background())
	return &snapshots{
		store:        s,
		sendSlots:    semaphore.NewWeighted(engine.SnapshotsInFlight),
		receiveSlots: semaphore.NewWeighted(engine.SnapshotsInFlight),
		sendRate:     rate.NewLimiter(base.SnapshotBytesPerSecond, snapshotBurstBytes),
		exportRate:   rate.NewLimiter(base.SnapshotBytesPerSecond, snapshotBurstBytes),
		warn:         rate.Sometimes{Interval: snapshotWarnInterval},
		ctx:          ctx,
		cancel:       cancel,
		staged:       make(map[string]*staged),
		sending:      make(map[sendKey]*sendProgress),
		failed:       make(map[sendKey]sendFailure),
		formats:      make(map[base.NodeID]engine.TableFormat),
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

func (sn *snapshots) updateStats(f func(*SnapshotStats)) {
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
	assert.Debug(ap.HardState != nil && ap.ReplicaID != 0, "a snapshot erases the Raft state without replacing it")
	assert.Debug(len(ap.Entries) == 0, "the entries that come with a snapshot would be lost")
	assert.Debug(ap.HardState.GetCommit() <= ap.Snapshot.GetIndex(), "a snapshot stores a commit index beyond the log")
	subsumedReplicas, view, err := sn.replaceState(ap, st)
	if err != nil {
		return err
	}
	sn.drop(ap.Token)
	if view == nil {
		// The applier of the merge does this too, but perhaps only after the loop has acknowledged the snapshot.
		sn.store.destroySubsumed(st.desc)
		return nil
	}
	sn.updateStats(func(c *SnapshotStats) { c.Installed++ })
	sn.store.cfg.Logger.Info("snapshot installed", "range", ap.Range, "index", ap.Snapshot.GetIndex())
	sn.store.notifyApplied(Applied{Range: ap.Range})
	sn.store.compactor.signal()
	for _, d := range subsumedReplicas {
		sn.store.destroySubsumed(d)
	}
	sn.store.worker(ap.Range).mailbox.put(func(ev *raftgroup.Events) {
		ev.Applied = append(ev.Applied, raftgroup.Applied{
			Range:      ap.Range,
			Index:      view.AppliedIndex,
			Descriptor: view.Descriptor,
		})
	})
	return nil
}

// replaceState ingests a snapshot's tables and the matching Raft state. It also removes the local replicas of ranges
// that were merged into the snapshot's range, as if this node had applied those merges (merge.go).
//
// It returns the new view, because the caller could not look it up: a merge may remove the replica as soon as
// lifecycleMu is released. If the range was already merged away while the snapshot was in transit, replaceState does
// nothing and returns a nil view.
func (sn *snapshots) replaceState(
	ap *raftgroup.Append, st *staged,
) (subsumedReplicas []*metapb.RangeDescriptor, view *apply.View, err error) {
	sn.store.lifecycleMu.Lock()
	defer sn.store.lifecycleMu.Unlock()
	tombstone, err := readUint(sn.store.eng, keys.RaftTombstone(ap.Range))
	if err != nil || base.ReplicaID(tombstone) > ap.ReplicaID {
		return nil, nil, err
	}
	if subsumedReplicas, err = sn.store.subsumedReplicas(st.desc); err != nil {
		// A staged snapshot reserves its span, so no other replica can be created there.
		return nil, nil, fmt.Errorf("%s: cannot install the staged snapshot: %w", ap.Range, err)
	}
	if assert.Expensive {
		assert.Debug(sn.store.appliedIndex(ap.Range) <= ap.Snapshot.GetIndex(), "a snapshot replaces a newer state")
	}
	excise, err := sn.store.exciseSpan(st.desc, subsumedReplicas)
	if err != nil {
		return nil, nil, err
	}
	raftTables, err := sn.writeRaftTables(st, ap, subsumedReplicas)
	if err != nil {
		return nil, nil, fmt.Errorf("%s: write Raft state of snapshot: %w", ap.Range, err)
	}
	for _, d := range subsumedReplicas {
		sn.store.hideSubsumed(base.RangeID(d.RangeId))
	}
	if err := sn.ingest(ap.Range, append(raftTables, st.paths...), excise); err != nil {
		return nil, nil, err
	}
	view = sn.store.View(ap.Range)
	if view == nil || view.AppliedIndex != ap.Snapshot.GetIndex() || view.AppliedTerm != ap.Snapshot.GetTerm() {
		return nil, nil, &base.Corruption{
			Where: ap.Range.String(),
			Cause: fmt.Errorf("snapshot %x does not contain the announced index and term", ap.Token),
		}
	}
	return subsumedReplicas, view, nil
}

// ingest ingests the tables and publishes the new state. Compaction steps and reads of the range wait meanwhile.
func (sn *snapshots) ingest(id base.RangeID, paths []string, excise engine.Span) error {
	sn.store.compactor.stepMu.Lock()
	defer sn.store.compactor.stepMu.Unlock()
	if old := sn.store.replica(id); old != nil {
		assert.Debug(old.replacing.Load() == nil, "a replica is replaced twice")
		replaced := make(chan struct{})
		defer close(replaced)
		old.replacing.Store(&replaced)
	}
	if err := sn.store.eng.Ingest(paths, excise); err != nil {
		return fmt.Errorf("%s: ingest snapshot: %w", id, err)
	}
	return sn.store.load(id)
}

// writeRaftTables writes the tables that replace the replica's unreplicated state with a HardState and an empty log
// that starts after the snapshot. For each subsumed replica, they contain a tombstone and delete its replicated state.
func (sn *snapshots) writeRaftTables(
	st *staged, ap *raftgroup.Append, subsumedReplicas []*metapb.RangeDescriptor,
) (paths []string, err error) {
	dir, raft := st.dir, tableBuffer{}
	a := appender{hardStates: map[base.RangeID]termVote{}}
	_, err = a.writeOne(&raft, &raftgroup.Append{
		Range: ap.Range, ReplicaID: ap.ReplicaID, HardState: ap.HardState,
		Truncate: &raftgroup.TruncatedState{Index: ap.Snapshot.GetIndex(), Term: ap.Snapshot.GetTerm()},
	})
	if err == nil {
		err = sn.store.worker(ap.Range).tails.discard(&raft, ap.Range)
	}
	if err == nil && !base.KeyspaceID(st.desc.KeyspaceId).Managed() { // the range of a shard has no keys to compare
		err = raft.Set(keys.RaftUnconfirmed(ap.Range), nil)
	}
	for _, d := range subsumedReplicas {
		if err == nil {
			err = raft.Set(keys.RaftTombstone(base.RangeID(d.RangeId)), appendUint64(nil, uint64(MergedTombstone)))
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
	f, err := sn.store.eng.CreateFile(path)
	if err != nil {
		return err
	}
	tw, err := sn.store.eng.NewTable(f, 0 /* the store's format */)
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
		eng:    sn.store.eng,
		dir:    dir,
		format: format,
		pace:   func(n int) error { return sn.store.exec.throttle(sn.ctx, sn.exportRate, n) },
	}
	local := keys.RangeLocalSpan(base.RangeID(view.Descriptor.RangeId))
	for _, span := range apply.Spans(view.Descriptor) {
		// Ingestion excises the data span. The range-local span is not excised, so its table carries a range deletion.
		if err := e.writeSpan(r, span, string(span.Start) == string(local.Start)); err != nil {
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
	table   engine.TableWriter
	pace    func(bytes int) error // waits until that many more bytes may be read
	unpaced int                   // bytes read since the last wait
}

func (e *exporter) writeSpan(r engine.Reader, span engine.Span, clear bool) error {
	it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	if err != nil {
		return err
	}
	defer it.Close()
	if clear {
		if err := e.nextTable(); err != nil {
			return err
		}
		if err := e.table.DeleteRange(span.Start, span.End); err != nil {
			return err
		}
	}
	for ok := it.First(); ok; ok = it.Next() {
		if e.table == nil || (!clear && e.table.Size() >= uint64(snapshotTableBytes)) {
			if err := e.nextTable(); err != nil {
				return err
			}
		}
		v, err := it.Value()
		if err != nil {
			return err
		}
		if err := e.table.Set(it.Key(), v); err != nil {
			return err
		}
		e.unpaced += len(it.Key()) + len(v)
		if e.unpaced >= snapshotChunkBytes {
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

// throttle waits until the bytes read so far are within the rate. It waits in several steps, because a single value may
// exceed the limiter's burst size.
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

func (e *exporter) nextTable() error {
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
	e.table, err = e.eng.NewTable(f, e.format)
	if err != nil {
		f.Close()
		return err
	}
	e.paths = append(e.paths, path)
	return nil
}

func (e *exporter) finish() error {
	if e.table == nil {
		return nil
	}
	tw := e.table
	e.table = nil
	return tw.Close()
}

func (e *exporter) abandon() {
	if e.table != nil {
		_ = e.table.Close() // the directory is deleted, and the first error is returned
		e.table = nil
	}
}

// tableBuffer collects the few keys of a replica's Raft state, because an SSTable needs them sorted.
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
