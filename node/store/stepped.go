package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/time/rate"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// Stepped runs a store's background work step by step: loop passes, syncs, applies and snapshots, in any order and at
// any time. Simulators use it. It has no goroutines, and is not safe for concurrent use.
type Stepped struct {
	store *Store
	sends []raftgroup.Message
	wake  []base.Instant // when the next pass of each loop is due
	waits []*Sync        // the batches that are not durable yet, in commit order
}

// Sync is a committed batch that is not known to be durable.
type Sync struct {
	worker *worker
	pendingSync
}

// NeedsNoSync reports whether the batch itself needs no sync, only the batches before it.
func (y *Sync) NeedsNoSync() bool { return y.wait == nil }

// StartStepped is like Start, but leaves all background work to the returned Stepped.
func (s *Store) StartStepped(t transport.Transport) (*Stepped, error) {
	h := &Stepped{store: s, wake: make([]base.Instant, len(s.workers))}
	s.exec = h
	return h, s.Start(t)
}

// Stepped implements executor. It runs blocking work inline, and ignores rate limits, because a simulator's time is
// virtual.
func (h *Stepped) start()                                             {}
func (h *Stepped) run(f func())                                       { f() }
func (h *Stepped) drainApplier(a *applier)                            { a.applyQueued() }
func (h *Stepped) sendSnapshot(m raftgroup.Message)                   { h.sends = append(h.sends, m) }
func (h *Stepped) throttle(context.Context, *rate.Limiter, int) error { return nil }
func (h *Stepped) wait()                                              {}

// Due reports whether a pass has work at now.
func (h *Stepped) Due(now base.Instant) bool {
	for i, w := range h.store.workers {
		if len(w.mailbox.signal) > 0 || h.wake[i] <= now {
			return true
		}
	}
	return false
}

// Pass runs one step of each loop that is due. The function inspect sees the effects before they are carried out. Pass
// returns the time of the next pass if no event arrives earlier.
func (h *Stepped) Pass(inspect func(*raftgroup.Effects)) (wake base.Instant, err error) {
	wake = base.Never
	for i, w := range h.store.workers {
		due := h.wake[i] <= h.store.Now()
		select {
		case <-w.mailbox.signal:
			due = true
		default:
		}
		if due {
			h.wake[i], err = w.pass(inspect)
			if err != nil {
				h.store.fatal(err)
				return base.Never, err
			}
		}
		wake = min(wake, h.wake[i])
	}
	return wake, nil
}

// TakeSyncs returns the batches committed since the previous call, in order. Pass each to CompleteSync.
func (h *Stepped) TakeSyncs() (out []*Sync) {
	for _, w := range h.store.workers {
		w.syncer.mu.Lock()
		for _, p := range w.syncer.queue {
			out = append(out, &Sync{w, p})
		}
		w.syncer.queue = w.syncer.queue[:0]
		w.syncer.mu.Unlock()
	}
	h.waits = append(h.waits, out...)
	return out
}

// CompleteSync makes the first pending batch durable and notifies its loop. Batches become durable in the order of
// their commits.
func (h *Stepped) CompleteSync(y *Sync) error {
	if len(h.waits) == 0 || h.waits[0] != y {
		return errors.New("batches must become durable in the order of their commits")
	}
	h.waits = h.waits[1:]
	if y.wait != nil {
		if err := y.wait(); err != nil {
			h.store.fatal(err)
			return err
		}
		h.store.supports.onSynced(y.began, y.probe)
	}
	if y.onDurable != nil {
		y.onDurable()
	}
	if !y.loopWaits() {
		return nil
	}
	y.worker.mailbox.put(func(ev *raftgroup.Events) { ev.Durable = append(ev.Durable, raftgroup.Durable{Seq: y.seq}) })
	return nil
}

// HasApplyWork reports whether Apply has work: committed entries or watch requests.
func (h *Stepped) HasApplyWork() bool {
	for _, w := range h.store.workers {
		if len(w.applier.queue)+len(w.applier.publisher.requests) > 0 {
			return true
		}
	}
	return false
}

// Apply applies all committed entries. An error stops the store and is reported by OnFatal.
func (h *Stepped) Apply() {
	for _, w := range h.store.workers {
		w.applier.applyQueued()
	}
}

// Support sends the support requests that are due, and withdraws expired support. It returns when to call it again.
func (h *Stepped) Support() (next base.Instant) {
	select {
	case <-h.store.supports.wake:
	default:
	}
	return h.store.supports.pass()
}

// SupportDue reports whether Support must be called now, ahead of the time that it returned.
func (h *Stepped) SupportDue() bool { return len(h.store.supports.wake) > 0 }

// Expire does the periodic housekeeping.
func (h *Stepped) Expire() {
	h.store.expireAll()
}

// Compact removes versions below the compaction marks, if there are any.
func (h *Stepped) Compact() {
	select {
	case <-h.store.compactor.wake:
	default:
		return
	}
	for _, id := range h.store.Ranges() {
		if err := h.store.compactor.compact(id); err != nil {
			h.store.fatal(err)
			return
		}
	}
}

// Status is like Store.Status, without waiting.
func (h *Stepped) Status(id base.RangeID) (raftgroup.Status, bool) {
	return h.store.worker(id).loop.Status(id)
}

// Stop ends the store like a crash: pending requests get no response. The caller closes the engine.
func (h *Stepped) Stop() {
	h.store.snapshots.stop()
	h.store.compactor.cancel()
	h.store.close() // close the log first, so that the waits below write nothing
	for _, y := range append(h.waits, h.TakeSyncs()...) {
		if y.wait != nil {
			_ = y.wait() // releases the engine's batch
		}
	}
	h.waits = nil
}

// TakeSnapshotSends returns the snapshots that the loops have requested since the previous call. Report the outcome of
// each with OnSnapshotSent.
func (h *Stepped) TakeSnapshotSends() []raftgroup.Message {
	out := h.sends
	h.sends = nil
	return out
}

// OnSnapshotSent reports the outcome of sending a snapshot to its loop.
func (h *Stepped) OnSnapshotSent(m raftgroup.Message, ok bool) {
	h.store.sendAdmin(m.Range, raftgroup.Admin{Range: m.Range, Sent: &raftgroup.SnapshotSent{To: m.ToReplica, OK: ok}})
}

// SnapshotPackage is a snapshot as it is sent: an offer and the contents of its files.
type SnapshotPackage struct {
	From  base.NodeID
	Offer *kvpb.SnapshotOffer
	Files [][]byte
}

// Bytes returns the total size of the files.
func (p *SnapshotPackage) Bytes() (n int) {
	for _, f := range p.Files {
		n += len(f)
	}
	return n
}

// Pack exports the current state of the range for a snapshot message.
func (h *Stepped) Pack(m raftgroup.Message) (*SnapshotPackage, error) {
	token := fmt.Sprintf("%d-%d-%d", h.store.node, m.Range, h.store.nextID.Add(1))
	dir := filepath.Join(h.store.eng.StagingDir(), "out-"+token)
	defer h.store.snapshots.removeDir(dir)
	offer, files, err := h.store.snapshots.prepare(m, token, dir, h.store.eng.TableFormat())
	if err != nil {
		return nil, err
	}
	defer closeAll(files)
	p := &SnapshotPackage{From: h.store.node, Offer: offer}
	for _, f := range files {
		data, err := readWhole(f)
		if err != nil {
			return nil, err
		}
		p.Files = append(p.Files, data)
	}
	return p, nil
}

func readWhole(f engine.File) ([]byte, error) {
	n, err := f.Size()
	if err != nil {
		return nil, err
	}
	data := make([]byte, n)
	if _, err := f.ReadAt(data, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return data, nil
}

// Deliver sends the first upTo bytes of a snapshot to this store, in chunks of the given size, and then breaks the
// stream. If upTo is at least Bytes, it delivers the whole snapshot. The next Deliver resumes where the previous one
// ended.
func (h *Stepped) Deliver(p *SnapshotPackage, upTo, chunk int) error {
	bs := &packageStream{snapshot: p, bytesLeft: upTo, chunkBytes: chunk, whole: upTo >= p.Bytes()}
	return h.store.HandleSnapshot(context.Background(), p.From, bs)
}

// packageStream is a transport.Stream that acts as the sender of a SnapshotPackage.
type packageStream struct {
	snapshot              *SnapshotPackage
	bytesLeft, chunkBytes int
	whole                 bool // deliver everything, regardless of bytesLeft

	started, done bool
	file, offset  uint64
	refused       string
}

var errStreamBroken = errors.New("the stream broke")

// Send handles a message from the receiver.
func (b *packageStream) Send(raw []byte) error {
	m := &kvpb.SnapshotMessage{}
	if err := proto.Unmarshal(raw, m); err != nil {
		return err
	}
	if r := m.GetResume(); r != nil {
		b.file, b.offset, b.refused = r.File, r.Offset, r.Refused
		if b.refused != "" {
			return &refusedError{b.refused}
		}
	}
	return nil
}

// Recv returns the sender's next message: the offer, then chunks, then the end.
func (b *packageStream) Recv() ([]byte, error) {
	if !b.started {
		b.started = true
		return proto.Marshal(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Offer{Offer: b.snapshot.Offer}})
	}
	for b.file < uint64(len(b.snapshot.Files)) && b.offset >= uint64(len(b.snapshot.Files[b.file])) {
		b.file, b.offset = b.file+1, 0
	}
	if b.file == uint64(len(b.snapshot.Files)) {
		if b.done {
			return nil, io.EOF
		}
		b.done = true
		return proto.Marshal(&kvpb.SnapshotMessage{
			Body: &kvpb.SnapshotMessage_Done{Done: &kvpb.SnapshotDone{}},
		})
	}
	rest := b.snapshot.Files[b.file][b.offset:]
	if !b.whole {
		rest = rest[:min(len(rest), b.bytesLeft)]
	}
	if len(rest) == 0 {
		return nil, errStreamBroken
	}
	part := rest[:min(len(rest), b.chunkBytes)]
	c := &kvpb.SnapshotChunk{File: b.file, Offset: b.offset, Data: part, Checksum: xxhash.Sum64(part)}
	b.offset += uint64(len(part))
	b.bytesLeft -= len(part)
	return proto.Marshal(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Chunk{Chunk: c}})
}

// CloseSend implements transport.Stream.
func (b *packageStream) CloseSend() error { return nil }

var _ transport.Stream = (*packageStream)(nil)

// Fatal stops the store as a disk error would.
func (s *Store) Fatal(err error) { s.fatal(err) }
