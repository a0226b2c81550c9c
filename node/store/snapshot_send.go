package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// send starts sending the range's state to the replica that the message is for, and reports the outcome to Raft.
func (sn *snapshots) send(m raftgroup.Message) {
	key := sendKey{m.Range, m.ToReplica}
	sn.mu.Lock()
	if sn.sending[key] != nil {
		sn.mu.Unlock()
		return // the send that is in progress will report to Raft
	}
	p := &sendProgress{}
	sn.sending[key] = p
	sn.mu.Unlock()
	sn.store.exec.run(func() {
		err := sn.sendOne(sn.ctx, m, p)
		sn.mu.Lock()
		assert.Debug(sn.sending[key] == p, "two snapshots are being sent to one replica")
		delete(sn.sending, key)
		sn.mu.Unlock()
		if err != nil {
			sn.updateStats(func(c *SnapshotStats) { c.SendFailed++ })
			sn.warn.Do(func() {
				sn.store.cfg.Logger.Warn("snapshot not sent", "range", m.Range, "to", m.ToNode, "error", err)
			})
		} else {
			sn.updateStats(func(c *SnapshotStats) { c.Sent++ })
		}
		sn.store.sendAdmin(m.Range, raftgroup.Admin{
			Range: m.Range,
			Sent:  &raftgroup.SnapshotSent{To: m.ToReplica, OK: err == nil},
		})
	})
}

// sendOne sends the range's state in a table format that the receiver can read. If the receiver rejects the format, its
// response contains the newest one that it reads, and sendOne exports the state again.
func (sn *snapshots) sendOne(ctx context.Context, m raftgroup.Message, p *sendProgress) (err error) {
	key := sendKey{m.Range, m.ToReplica}
	if err := sn.backOff(ctx, key); err != nil {
		return err
	}
	defer func() {
		if p.size.Load() > 0 { // back off only after an export, which is the expensive part
			sn.recordOutcome(key, err)
		}
	}()
	if err := sn.sendSlots.Acquire(ctx, 1); err != nil {
		return err
	}
	defer sn.sendSlots.Release(1)
	if sn.store.quarantine.Has(m.Range) {
		return errQuarantined
	}
	if err := sn.checkReceiver(m, p); err != nil {
		return err
	}
	for {
		format := sn.formatFor(m.ToNode)
		err := sn.sendAs(ctx, m, p, format)
		var refused *refusedError
		if !errors.As(err, &refused) || sn.formatFor(m.ToNode) >= format {
			return err
		}
	}
}

// backOff waits after a failed snapshot. Raft asks again with the next heartbeat, and each attempt exports the whole
// range, so a receiver with a full disk would keep the leader's disk busy.
func (sn *snapshots) backOff(ctx context.Context, key sendKey) error {
	sn.mu.Lock()
	last, failed := sn.failed[key]
	sn.mu.Unlock()
	if failed {
		select {
		case <-time.After(last.pause - time.Since(last.failedAt)):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (sn *snapshots) recordOutcome(key sendKey, err error) {
	sn.mu.Lock()
	defer sn.mu.Unlock()
	pause := base.Backoff{Min: snapshotRetryMin, Max: snapshotRetryMax}.Next(sn.failed[key].pause)
	maps.DeleteFunc(sn.failed, func(k sendKey, f sendFailure) bool {
		return k == key || sn.sending[k] == nil && time.Since(f.failedAt) > 2*snapshotRetryMax
	})
	if err != nil {
		sn.failed[key] = sendFailure{time.Now(), pause}
	}
}

// checkReceiver returns an error if sending would only hold up other snapshots: the receiving replica was removed, or
// its node is down and has received nothing yet. Raft requests the next snapshot only after the replica has responded
// again.
func (sn *snapshots) checkReceiver(m raftgroup.Message, p *sendProgress) error {
	if v := sn.store.View(m.Range); v != nil && uint64(m.ToReplica) < v.Descriptor.NextReplicaId &&
		desc.ReplicaOn(v.Descriptor, m.ToNode).GetReplicaId() != uint64(m.ToReplica) {
		return fmt.Errorf("replica %d was removed", m.ToReplica)
	}
	down := func(peer transport.PeerStatus) bool { return peer.Node == m.ToNode && !peer.Up }
	if p.sent.Load() == 0 && slices.ContainsFunc(sn.store.transport.Peers(), down) {
		return fmt.Errorf("%w: %s", transport.ErrUnreachable, m.ToNode)
	}
	return nil
}

// formatFor returns the newest table format that both nodes can read. If the peer's format is unknown, it returns this
// node's format.
func (sn *snapshots) formatFor(node base.NodeID) engine.TableFormat {
	own := sn.store.eng.TableFormat()
	sn.mu.Lock()
	defer sn.mu.Unlock()
	if format := sn.formats[node]; format != 0 {
		return min(own, format)
	}
	return own
}

// sendAs exports the range's state once and streams it. If the stream breaks, it resumes where the receiver asks it to.
func (sn *snapshots) sendAs(
	ctx context.Context, m raftgroup.Message, p *sendProgress, format engine.TableFormat,
) error {
	token := fmt.Sprintf("%d-%d-%d", sn.store.node, m.Range, sn.store.nextID.Add(1))
	dir := filepath.Join(sn.store.eng.StagingDir(), "out-"+token)
	defer sn.removeDir(dir)
	offer, files, err := sn.prepare(m, token, dir, format)
	if err != nil {
		return err
	}
	defer closeAll(files)
	size := uint64(0)
	for _, f := range offer.Files {
		size += f.Size
	}
	p.size.Store(size)
	backoff := base.Backoff{Min: snapshotRetryMin, Max: snapshotRetryMax}
	for attempt := 1; ; attempt++ {
		err := sn.stream(ctx, m.ToNode, offer, files, p)
		var refused *refusedError
		if err == nil || errors.As(err, &refused) || errors.Is(err, errStalled) ||
			ctx.Err() != nil || attempt == snapshotAttempts {
			return err
		}
		if err := sn.checkReceiver(m, p); err != nil {
			return err
		}
		sn.store.cfg.Logger.Info("snapshot stream broke; resuming", "range", m.Range, "to", m.ToNode, "error", err)
		select {
		case <-time.After(backoff.After(attempt)):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// prepare exports the range's state from an engine snapshot to table files, and returns them with an offer. The offer's
// Raft message matches the exported state exactly.
func (sn *snapshots) prepare(
	m raftgroup.Message, token, dir string, format engine.TableFormat,
) (*kvpb.SnapshotOffer, []engine.File, error) {
	es := sn.store.eng.NewSnapshot()
	defer es.Close()
	view, err := apply.ReadView(es, m.Range)
	if err != nil {
		return nil, nil, err
	}
	if view.AppliedIndex < m.Raft.GetSnapshot().GetMetadata().GetIndex() {
		return nil, nil, fmt.Errorf("%s: the engine is at index %d, behind the snapshot that Raft requested",
			m.Range, view.AppliedIndex)
	}
	paths, err := sn.export(es, &view, dir, format)
	if err != nil {
		return nil, nil, err
	}
	msg := proto.CloneOf(m.Raft)
	meta := msg.Snapshot.Metadata
	meta.Index, meta.Term = new(view.AppliedIndex), new(view.AppliedTerm)
	meta.ConfState = raftgroup.ConfState(view.Descriptor)
	raw, err := proto.Marshal(msg)
	if err != nil {
		return nil, nil, err
	}
	offer := &kvpb.SnapshotOffer{
		Token:       []byte(token),
		RangeId:     uint64(m.Range),
		FromReplica: uint64(m.FromReplica),
		ToReplica:   uint64(m.ToReplica),
		Raft:        raw,
		Range:       view.Descriptor,
		TableFormat: uint32(format),
	}
	var files []engine.File
	for _, p := range paths {
		f, err := sn.store.eng.OpenFile(p)
		if err != nil {
			closeAll(files)
			return nil, nil, err
		}
		files = append(files, f)
		size, sum, err := fileSum(f)
		if err != nil {
			closeAll(files)
			return nil, nil, err
		}
		offer.Files = append(offer.Files, &kvpb.SnapshotFile{Size: size, Checksum: sum})
	}
	return offer, files, nil
}

// refusedError reports that the receiver rejected the snapshot. Sending it again would not help.
type refusedError struct{ why string }

func (e *refusedError) Error() string { return "refused: " + e.why }

var errStalled = errors.New("the receiver makes no progress: check its disk")

// timedStream runs a timer while a call waits for the receiver.
type timedStream struct {
	transport.Stream
	timer *time.Timer
	limit time.Duration
}

// Send implements transport.Stream.
func (s *timedStream) Send(message []byte) error {
	s.timer.Reset(s.limit)
	defer s.timer.Stop()
	return s.Stream.Send(message)
}

// Recv implements transport.Stream.
func (s *timedStream) Recv() ([]byte, error) {
	s.timer.Reset(s.limit)
	defer s.timer.Stop()
	return s.Stream.Recv()
}

// stream sends the data that the receiver is missing over one stream. It returns errStalled if it waits too long for
// the receiver.
func (sn *snapshots) stream(
	ctx context.Context, to base.NodeID, offer *kvpb.SnapshotOffer, files []engine.File, p *sendProgress,
) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(snapshotStallTime, func() { cancel(errStalled) })
	defer timer.Stop()
	bs, err := sn.store.transport.OpenStream(ctx, to, transport.Snapshots)
	if err == nil {
		err = sn.transfer(ctx, &timedStream{bs, timer, snapshotStallTime}, to, offer, files, p)
	}
	if err != nil && errors.Is(context.Cause(ctx), errStalled) {
		return errStalled
	}
	return err
}

// transfer sends the offer and the chunks, and waits until the receiver has verified them.
func (sn *snapshots) transfer(
	ctx context.Context,
	bs *timedStream,
	to base.NodeID,
	offer *kvpb.SnapshotOffer,
	files []engine.File,
	p *sendProgress,
) error {
	if err := sendMsg(bs, &kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Offer{Offer: offer}}); err != nil {
		return err
	}
	first, err := recvMsg(bs)
	if err != nil {
		return err
	}
	resume := first.GetResume()
	if format := engine.TableFormat(resume.GetTableFormat()); format != 0 {
		sn.mu.Lock()
		sn.formats[to] = format
		sn.mu.Unlock()
	}
	switch {
	case resume == nil:
		return errors.New("the receiver did not answer the offer")
	case resume.Refused != "":
		return &refusedError{resume.Refused}
	case resume.File > uint64(len(files)):
		return fmt.Errorf("the receiver asks to resume at file %d of %d", resume.File, len(files))
	}
	c := &chunker{
		snapshots: sn,
		stream:    bs,
		offer:     offer,
		files:     files,
		file:      resume.File,
		offset:    resume.Offset,
		credits:   resume.Credits,
		progress:  p,
	}
	c.countResumedBytes()
	if err := c.run(ctx); err != nil {
		return err
	}
	bs.limit += time.Duration(p.sent.Load()/snapshotVerifyBytesPerSecond) * time.Second
	if err := sendMsg(bs, doneMsg("" /* no error */)); err != nil {
		return err
	}
	for {
		m, err := recvMsg(bs)
		if err != nil {
			return err
		}
		if d := m.GetDone(); d != nil {
			if d.Error != "" {
				return &refusedError{d.Error}
			}
			return bs.CloseSend()
		}
	}
}

// chunker sends chunks, limited by the receiver's credits and this node's rate.
type chunker struct {
	snapshots *snapshots
	stream    transport.Stream
	offer     *kvpb.SnapshotOffer
	files     []engine.File
	file      uint64
	offset    uint64
	credits   uint64
	progress  *sendProgress
}

// countResumedBytes counts the bytes that the receiver has from earlier streams as sent.
func (c *chunker) countResumedBytes() {
	n := c.offset
	for _, f := range c.offer.Files[:c.file] {
		n += f.Size
	}
	c.progress.sent.Store(n)
}

func (c *chunker) run(ctx context.Context) error {
	buf := make([]byte, snapshotChunkBytes)
	for c.file < uint64(len(c.files)) {
		size := c.offer.Files[c.file].Size
		if c.offset >= size {
			c.file, c.offset = c.file+1, 0
			continue
		}
		n := min(uint64(len(buf)), size-c.offset)
		for c.credits < n {
			m, err := recvMsg(c.stream)
			if err != nil {
				return err
			}
			if d := m.GetDone(); d != nil {
				return errors.New(d.Error)
			}
			c.credits += m.GetAck().GetCredits()
		}
		if err := c.snapshots.store.exec.throttle(ctx, c.snapshots.sendRate, int(n)); err != nil {
			return err
		}
		if _, err := c.files[c.file].ReadAt(buf[:n], int64(c.offset)); err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		chunk := &kvpb.SnapshotChunk{File: c.file, Offset: c.offset, Data: buf[:n], Checksum: xxhash.Sum64(buf[:n])}
		msg := &kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Chunk{Chunk: chunk}}
		if err := sendMsg(c.stream, msg); err != nil {
			return err
		}
		c.snapshots.updateStats(func(s *SnapshotStats) { s.BytesSent += n })
		c.progress.sent.Add(n)
		c.offset += n
		assert.Debug(c.credits >= n, "a snapshot chunk was sent without credit")
		c.credits -= n
	}
	return nil
}

func fileSum(f engine.File) (size, sum uint64, err error) {
	n, err := f.Size()
	if err != nil {
		return 0, 0, err
	}
	h := xxhash.New()
	if _, err := io.Copy(h, io.NewSectionReader(f, 0, n)); err != nil {
		return 0, 0, err
	}
	return uint64(n), h.Sum64(), nil
}

func closeAll(files []engine.File) {
	for _, f := range files {
		_ = f.Close() // read-only
	}
}

func sendMsg(bs transport.Stream, m *kvpb.SnapshotMessage) error {
	raw, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	return bs.Send(raw)
}

func recvMsg(bs transport.Stream) (*kvpb.SnapshotMessage, error) {
	raw, err := bs.Recv()
	if err != nil {
		return nil, err
	}
	m := &kvpb.SnapshotMessage{}
	return m, proto.Unmarshal(raw, m)
}
