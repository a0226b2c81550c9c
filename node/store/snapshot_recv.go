package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// staged is a snapshot that is being received or waits to be installed. If the stream breaks, the next stream with the
// same token resumes it. If none comes within snapshotResumeWithin, the sender has given up, and the files are deleted.
type staged struct {
	token    string
	id       base.RangeID
	dir      string
	paths    []string
	desc     *metapb.RangeDescriptor
	offer    *kvpb.SnapshotOffer
	file     uint64       // index of the file to which the next chunk belongs
	offset   uint64       // offset of the next chunk in that file
	busy     bool         // a stream is writing the snapshot, or the loop is installing it
	brokenAt base.Instant // when the last stream broke; valid unless busy
}

// HandleSnapshot serves a bulk stream on which another node offers a snapshot.
func (s *Store) HandleSnapshot(ctx context.Context, from base.NodeID, bs transport.Stream) error {
	first, err := recvMsg(bs)
	if err != nil {
		return err
	}
	offer := first.GetOffer()
	if offer == nil {
		return errors.New("a snapshot stream must start with an offer")
	}
	m, err := s.checkOffer(from, offer)
	if err != nil {
		return sendMsg(bs, s.resumeMsg(&kvpb.SnapshotResume{Refused: err.Error()}))
	}
	sn := s.snapshots
	if !sn.receiveSlots.TryAcquire(1) {
		return errors.New("too many snapshots are being received")
	}
	defer sn.receiveSlots.Release(1)
	sn.updateStats(func(c *SnapshotStats) { c.Receiving++ })
	defer sn.updateStats(func(c *SnapshotStats) { c.Receiving-- })
	st, err := sn.stage(offer)
	var refused *refusedError
	if errors.As(err, &refused) {
		return sendMsg(bs, s.resumeMsg(&kvpb.SnapshotResume{Refused: refused.why}))
	}
	if err != nil {
		return err
	}
	rerr := sn.receive(ctx, bs, st)
	if rerr == nil {
		rerr = sn.verify(st)
	}
	if errors.As(rerr, &refused) {
		sn.drop(st.token)
		s.cfg.Logger.Error("snapshot refused", "range", m.Range, "from", from, "error", refused.why)
		return sendMsg(bs, doneMsg(refused.why))
	}
	if rerr == nil {
		// Flush the learner's HardState from the memtable. If the ingested tables overlapped it, the engine would start
		// two new WAL files and block every commit of this node meanwhile.
		rerr = s.eng.Flush()
	}
	if rerr != nil {
		sn.release(st)
		return rerr
	}
	sn.updateStats(func(c *SnapshotStats) { c.Received++ })
	s.sendAdmin(m.Range, raftgroup.Admin{
		Range:    m.Range,
		Received: &raftgroup.ReceivedSnapshot{Message: m, Token: st.token},
	})
	return sendMsg(bs, doneMsg("" /* no error */))
}

// checkOffer returns an error if the snapshot cannot be installed here, regardless of its files.
func (s *Store) checkOffer(from base.NodeID, o *kvpb.SnapshotOffer) (raftgroup.Message, error) {
	m := raftgroup.Message{
		Range: base.RangeID(o.RangeId), FromNode: from, ToNode: s.node,
		FromReplica: base.ReplicaID(o.FromReplica), ToReplica: base.ReplicaID(o.ToReplica), Raft: &raftpb.Message{},
	}
	if err := proto.Unmarshal(o.Raft, m.Raft); err != nil {
		return m, fmt.Errorf("invalid Raft message: %w", err)
	}
	if m.Raft.GetType() != raftpb.MsgSnap || m.Raft.GetSnapshot().GetMetadata().GetIndex() == 0 {
		return m, errors.New("the Raft message is not a snapshot")
	}
	if err := checkRaftMessage(&m); err != nil {
		return m, err
	}
	d := o.Range
	if err := desc.Validate(d); err != nil {
		return m, fmt.Errorf("invalid descriptor: %w", err)
	}
	if d.RangeId != o.RangeId {
		return m, fmt.Errorf("the descriptor belongs to %s", base.RangeID(d.RangeId))
	}
	meta := m.Raft.GetSnapshot().GetMetadata()
	if err := raftgroup.ConfState(d).Equivalent(meta.GetConfState()); err != nil {
		return m, fmt.Errorf("the descriptor does not match the Raft message: %w", err)
	}
	if meta.GetIndex() < apply.InitialIndex || meta.GetTerm() < apply.InitialTerm {
		return m, fmt.Errorf("index %d, term %d is before the start of any log", meta.GetIndex(), meta.GetTerm())
	}
	isRecipient := func(r *metapb.Replica) bool {
		return r.ReplicaId == o.ToReplica && base.NodeID(r.NodeId) == s.node
	}
	if !slices.ContainsFunc(d.Replicas, isRecipient) {
		return m, fmt.Errorf("replica %d of %s is not on %s", o.ToReplica, m.Range, s.node)
	}
	if own := s.eng.TableFormat(); engine.TableFormat(o.TableFormat) > own {
		return m, fmt.Errorf("unsupported table format %d: this node reads formats up to %d", o.TableFormat, own)
	}
	if len(o.Token) == 0 || len(o.Token) > 64 || bytes.ContainsAny(o.Token, "/\\.\x00") {
		return m, errors.New("invalid token")
	}
	if len(o.Files) == 0 || len(o.Files) > snapshotMaxFiles {
		return m, fmt.Errorf("%d files, want 1 to %d", len(o.Files), snapshotMaxFiles)
	}
	if i := slices.IndexFunc(o.Files, func(f *kvpb.SnapshotFile) bool { return f.GetSize() == 0 }); i >= 0 {
		return m, fmt.Errorf("file %d is empty", i)
	}
	return m, nil
}

// stage resumes a snapshot with the same token, or starts a new one and deletes older partial snapshots of the range.
func (sn *snapshots) stage(o *kvpb.SnapshotOffer) (*staged, error) {
	token := string(o.Token)
	sn.mu.Lock()
	defer sn.mu.Unlock()
	if st := sn.staged[token]; st != nil {
		if st.busy {
			return nil, errors.New("this snapshot is already being received")
		}
		st.busy = true
		sn.stats.Resumed++
		return st, nil
	}
	for t, old := range sn.staged {
		switch {
		case old.busy && old.id != base.RangeID(o.RangeId) && desc.Overlap(old.desc, o.Range):
			return nil, &refusedError{
				fmt.Sprintf("a snapshot of %s, which overlaps the range, is being installed", old.id),
			}
		case !old.busy && (old.id == base.RangeID(o.RangeId) || desc.Overlap(old.desc, o.Range)):
			delete(sn.staged, t)
			sn.removeDir(old.dir)
		}
	}
	for _, d := range sn.creating {
		if d.RangeId != o.RangeId && desc.Overlap(d, o.Range) {
			return nil, &refusedError{fmt.Sprintf("r%d, which overlaps the range, is being created", d.RangeId)}
		}
	}
	// Check the replicas after the staged snapshots, because a snapshot may have become a replica in the meantime.
	if _, err := sn.store.subsumedReplicas(o.Range); err != nil {
		return nil, err
	}
	st := &staged{
		token: token, id: base.RangeID(o.RangeId), desc: o.Range, offer: o, busy: true,
		dir: filepath.Join(sn.store.eng.StagingDir(), "in-"+token),
	}
	for i := range o.Files {
		st.paths = append(st.paths, filepath.Join(st.dir, fmt.Sprintf("%06d.sst", i)))
	}
	if assert.Expensive {
		assert.Debug(!sn.overlapsStaged(st), "two staged snapshots of different ranges overlap")
	}
	sn.staged[token] = st
	return st, nil
}

// reserveSpans keeps the snapshots of other ranges out of the spans of new replicas, until releaseSpans. The caller
// holds lifecycleMu for that time.
//
// It returns the replicas that may be created. The others are too late: their range has split on other nodes, and this
// node has or receives another part of it. They will get a snapshot too.
func (sn *snapshots) reserveSpans(ds []*metapb.RangeDescriptor) []*metapb.RangeDescriptor {
	sn.mu.Lock()
	defer sn.mu.Unlock()
	assert.Debug(sn.creating == nil, "the spans of earlier new replicas are still reserved")
	var present []*metapb.RangeDescriptor
	for _, st := range sn.staged {
		present = append(present, st.desc)
	}
	for _, hull := range hullsOf(ds) {
		present = append(present, sn.store.overlapping(hull)...)
	}
	for _, d := range ds {
		if !slices.ContainsFunc(present, func(other *metapb.RangeDescriptor) bool {
			return other.Generation > d.Generation && other.RangeId != d.RangeId && desc.Overlap(other, d)
		}) {
			sn.creating = append(sn.creating, d)
		}
	}
	return sn.creating
}

// hullsOf returns, for each keyspace, the smallest span that contains the given ranges. The spans have no range ID.
func hullsOf(ds []*metapb.RangeDescriptor) (hulls []*metapb.RangeDescriptor) {
	for _, d := range ds {
		i := slices.IndexFunc(hulls, func(h *metapb.RangeDescriptor) bool { return h.KeyspaceId == d.KeyspaceId })
		if i < 0 {
			hulls = append(hulls, &metapb.RangeDescriptor{KeyspaceId: d.KeyspaceId, Start: d.Start, End: d.End})
			continue
		}
		h := hulls[i]
		if bytes.Compare(d.Start, h.Start) < 0 {
			h.Start = d.Start
		}
		if len(h.End) > 0 && desc.EndAfter(d.End, h.End) {
			h.End = d.End
		}
	}
	return hulls
}

func (sn *snapshots) releaseSpans() {
	sn.mu.Lock()
	defer sn.mu.Unlock()
	sn.creating = nil
}

// receive writes chunks to the staged files until the sender is done.
func (sn *snapshots) receive(ctx context.Context, bs transport.Stream, st *staged) error {
	resume := &kvpb.SnapshotResume{File: st.file, Offset: st.offset, Credits: uint64(snapshotCreditBytes)}
	if err := sendMsg(bs, sn.store.resumeMsg(resume)); err != nil {
		return err
	}
	var f engine.File
	defer func() {
		if f != nil {
			_ = f.Close() // verify checks the contents
		}
	}()
	openFile := ^uint64(0)
	unacked := uint64(0)
	for {
		m, err := recvMsg(bs)
		if err != nil {
			return err
		}
		if m.GetDone() != nil {
			return nil
		}
		c := m.GetChunk()
		if err := st.checkChunk(c); err != nil {
			return err
		}
		if c.File != openFile {
			if f, err = sn.switchFile(f, st, c.File); err != nil {
				return err
			}
			openFile = c.File
		}
		if _, err := f.WriteAt(c.Data, int64(c.Offset)); err != nil {
			return err
		}
		n := uint64(len(c.Data))
		sn.updateStats(func(s *SnapshotStats) { s.BytesReceived += n })
		st.file, st.offset = c.File, c.Offset+n
		unacked += n
		if unacked >= uint64(snapshotCreditBytes)/2 {
			ack := &kvpb.SnapshotMessage{
				Body: &kvpb.SnapshotMessage_Ack{Ack: &kvpb.SnapshotAck{Credits: unacked}},
			}
			if err := sendMsg(bs, ack); err != nil {
				return err
			}
			unacked = 0
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

func (st *staged) checkChunk(c *kvpb.SnapshotChunk) error {
	switch {
	case c == nil:
		return errors.New("unexpected message: want a chunk or the end of the stream")
	case c.File >= uint64(len(st.offer.Files)):
		return fmt.Errorf("received a chunk of file %d, but only %d files were offered", c.File, len(st.offer.Files))
	case c.File == st.file && c.Offset != st.offset,
		c.File != st.file && (c.Offset != 0 || c.File != st.file+1 || st.offset != st.offer.Files[st.file].Size):
		return fmt.Errorf("received a chunk of file %d at offset %d, want file %d at offset %d",
			c.File, c.Offset, st.file, st.offset)
	case c.Offset+uint64(len(c.Data)) > st.offer.Files[c.File].Size:
		return fmt.Errorf("file %d is longer than offered", c.File)
	case xxhash.Sum64(c.Data) != c.Checksum:
		return &base.Corruption{
			Where: "snapshot in flight",
			Cause: fmt.Errorf("wrong checksum of chunk %d/%d", c.File, c.Offset),
		}
	}
	return nil
}

func (sn *snapshots) switchFile(old engine.File, st *staged, file uint64) (engine.File, error) {
	if old != nil {
		if err := old.Sync(); err != nil {
			return old, err
		}
		if err := old.Close(); err != nil {
			return nil, err
		}
	}
	if file == st.file && st.offset > 0 {
		return sn.store.eng.OpenFile(st.paths[file])
	}
	return sn.store.eng.CreateFile(st.paths[file])
}

// verify compares the files with the offer. A damaged file is received again from its start. If a file is intact but
// the engine cannot ingest it, verify returns *refusedError. The check must come first, because Raft cannot go back to
// the replica's previous state once it has accepted a snapshot.
func (sn *snapshots) verify(st *staged) error {
	for i, p := range st.paths {
		f, err := sn.store.eng.OpenFile(p)
		if err != nil {
			return err
		}
		size, sum, err := fileSum(f)
		if err == nil {
			err = f.Sync()
		}
		_ = f.Close() // already synced, or the snapshot has failed
		if err != nil {
			return err
		}
		if want := st.offer.Files[i]; size != want.Size || sum != want.Checksum {
			st.file, st.offset = uint64(i), 0
			return &base.Corruption{Where: "snapshot received", Cause: fmt.Errorf("wrong checksum of file %d", i)}
		}
		if err := sn.store.eng.CheckTable(p); err != nil {
			return &refusedError{fmt.Sprintf("file %d cannot be ingested: %v", i, err)}
		}
	}
	return nil
}

// release allows another stream to resume the snapshot.
func (sn *snapshots) release(st *staged) {
	sn.mu.Lock()
	assert.Debug(st.busy, "a staged snapshot is released twice")
	st.busy, st.brokenAt = false, sn.store.Now()
	sn.mu.Unlock()
}

// expire deletes partial snapshots that were not resumed in time.
func (sn *snapshots) expire(now base.Instant) {
	sn.mu.Lock()
	defer sn.mu.Unlock()
	for token, st := range sn.staged {
		if !st.busy && now.Sub(st.brokenAt) >= snapshotResumeWithin {
			delete(sn.staged, token)
			sn.removeDir(st.dir)
		}
	}
}

// stagedSnapshot returns a staged snapshot, or nil. The snapshot stays staged, and reserves its span, until its range
// is published.
func (sn *snapshots) stagedSnapshot(token string) *staged {
	sn.mu.Lock()
	defer sn.mu.Unlock()
	return sn.staged[token]
}

// drop deletes a snapshot that was installed or that Raft rejected.
func (sn *snapshots) drop(token string) {
	sn.mu.Lock()
	st := sn.staged[token]
	delete(sn.staged, token)
	sn.mu.Unlock()
	if st != nil {
		sn.removeDir(st.dir)
	}
}

func (sn *snapshots) removeDir(dir string) {
	if err := sn.store.eng.RemoveAll(dir); err != nil {
		sn.store.cfg.Logger.Warn("staged snapshot not deleted; the next start deletes it", "dir", dir, "error", err)
	}
}

// resumeMsg builds the response to an offer, and adds the newest table format that this node reads.
func (s *Store) resumeMsg(r *kvpb.SnapshotResume) *kvpb.SnapshotMessage {
	r.TableFormat = uint32(s.eng.TableFormat())
	return &kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Resume{Resume: r}}
}

// doneMsg returns the last message that either side sends on a stream. refused is empty, unless the receiver rejects
// the snapshot.
func doneMsg(refused string) *kvpb.SnapshotMessage {
	return &kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Done{Done: &kvpb.SnapshotDone{Error: refused}}}
}
