package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"golang.org/x/time/rate"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// bulkNet connects the snapshot streams of a sender to a receiver. through is called with each message of the sender.
// It may change the message, or return an error that breaks the stream.
type bulkNet struct {
	t        *testing.T
	from     base.NodeID
	receiver *Store
	through  func(stream int, m *kvpb.SnapshotMessage) error

	mu                  sync.Mutex
	streams             int
	unacked, maxUnacked uint64 // bytes sent and not acknowledged, now and at most
	wg                  sync.WaitGroup
}

var errBroken = errors.New("connection lost")

func (b *bulkNet) Send(base.NodeID, transport.Class, []byte) error { return nil }
func (b *bulkNet) Peers() []transport.PeerStatus                   { return nil }
func (b *bulkNet) Close()                                          {}

func (b *bulkNet) OpenStream(ctx context.Context, _ base.NodeID, _ transport.StreamKind) (transport.Stream, error) {
	b.mu.Lock()
	b.streams++
	n := b.streams
	b.unacked = 0
	b.mu.Unlock()
	ctx, cancel := context.WithCancelCause(ctx)
	p := &pipe{up: make(chan []byte, 64), down: make(chan []byte, 64), ctx: ctx, cancel: cancel}
	b.wg.Go(func() {
		err := b.receiver.HandleSnapshot(ctx, b.from, receiverStream{p, b})
		if err == nil {
			err = io.EOF
		}
		p.cancel(err)
	})
	return senderStream{p, b, n}, nil
}

type pipe struct {
	up, down chan []byte
	ctx      context.Context
	cancel   context.CancelCauseFunc
}

func (p *pipe) put(ch chan []byte, raw []byte) error {
	select {
	case ch <- bytes.Clone(raw):
		return nil
	case <-p.ctx.Done():
		return context.Cause(p.ctx)
	}
}

// get returns all messages before the error that has ended the stream.
func (p *pipe) get(ch chan []byte) ([]byte, error) {
	select {
	case raw := <-ch:
		return raw, nil
	default:
	}
	select {
	case raw := <-ch:
		return raw, nil
	case <-p.ctx.Done():
		select {
		case raw := <-ch:
			return raw, nil
		default:
			return nil, context.Cause(p.ctx)
		}
	}
}

type senderStream struct {
	*pipe
	net   *bulkNet
	count int
}

func (s senderStream) Send(raw []byte) error {
	m := &kvpb.SnapshotMessage{}
	must(s.net.t, proto.Unmarshal(raw, m))
	if err := s.net.through(s.count, m); err != nil {
		s.cancel(err)
		return err
	}
	s.net.mu.Lock()
	s.net.unacked += uint64(len(m.GetChunk().GetData()))
	s.net.maxUnacked = max(s.net.maxUnacked, s.net.unacked)
	s.net.mu.Unlock()
	return s.put(s.up, encode(s.net.t, m))
}
func (s senderStream) Recv() ([]byte, error) { return s.get(s.down) }
func (s senderStream) CloseSend() error      { return nil }

type receiverStream struct {
	*pipe
	net *bulkNet
}

func (r receiverStream) Send(raw []byte) error {
	m := &kvpb.SnapshotMessage{}
	must(r.net.t, proto.Unmarshal(raw, m))
	r.net.mu.Lock()
	r.net.unacked -= m.GetAck().GetCredits()
	r.net.mu.Unlock()
	return r.put(r.down, raw)
}
func (r receiverStream) Recv() ([]byte, error) { return r.get(r.up) }
func (r receiverStream) CloseSend() error      { return nil }

// snapshotPair returns a leader with some megabytes of data, a follower to receive them, and the Raft message that
// starts the snapshot.
func snapshotPair(
	t *testing.T, through func(int, *kvpb.SnapshotMessage) error,
) (*simNode, *simNode, raftgroup.Message, *bulkNet) {
	c, cl := newHealthyCluster(t, mem)
	const id = base.RangeDefault
	l := c.leader(id)
	n := c.others(l)[0]
	for i := range 6 {
		cl.propose(l, id, &kvpb.Command{Body: &kvpb.Command_Put{Put: encode(t, &pb.PutRequest{
			Key: fmt.Append(nil, i), Value: bytes.Repeat([]byte{byte(i + 1)}, 1<<20),
		})}}, func(_ proto.Message, err error) { must(t, err) })
		c.heal(50 * time.Millisecond)
	}
	v := l.store.View(id)
	m := raftgroup.Message{
		Range: id, FromNode: l.id, ToNode: n.id, FromReplica: base.ReplicaID(l.id), ToReplica: base.ReplicaID(n.id),
		Raft: &raftpb.Message{
			Type: raftpb.MsgSnap.Enum(),
			From: new(uint64(l.id)),
			To:   new(uint64(n.id)),
			Term: new(v.AppliedTerm),
			Snapshot: &raftpb.Snapshot{
				Metadata: &raftpb.SnapshotMetadata{
					Index:     new(v.AppliedIndex),
					Term:      new(v.AppliedTerm),
					ConfState: raftgroup.ConfState(v.Descriptor),
				},
			},
		},
	}
	b := &bulkNet{t: t, from: l.id, receiver: n.store, through: through}
	t.Cleanup(b.wg.Wait)
	l.store.transport = b
	return l, n, m, b
}

// A broken stream resumes where it ended.
func TestSnapshotStreamResumes(t *testing.T) {
	chunks := 0
	for name, x := range map[string]struct {
		through func(stream int, m *kvpb.SnapshotMessage) error
		streams int
		again   bool // one file is received twice
	}{
		"no failure": {through: func(int, *kvpb.SnapshotMessage) error { return nil }, streams: 1},
		"two failures": {streams: 3, through: func(stream int, m *kvpb.SnapshotMessage) error {
			if m.GetChunk() != nil {
				chunks++
				if stream == 1 && chunks == 5 || stream == 2 && chunks == 12 {
					return errBroken
				}
			}
			return nil
		}},
		"failure at the end": {streams: 2, through: func(stream int, m *kvpb.SnapshotMessage) error {
			if m.GetDone() != nil && stream == 1 {
				return errBroken
			}
			return nil
		}},
		"damaged chunk": {streams: 2, through: func(stream int, m *kvpb.SnapshotMessage) error {
			if m.GetChunk() != nil {
				chunks++
				if chunks == 7 {
					m.GetChunk().Data[100] ^= 1
				}
			}
			return nil
		}},
		"damaged file": {streams: 2, again: true, through: func(stream int, m *kvpb.SnapshotMessage) error {
			if c := m.GetChunk(); c != nil && stream == 1 {
				chunks++
				if chunks == 3 {
					c.Data[100] ^= 1
					c.Checksum = xxhash.Sum64(c.Data)
				}
			}
			return nil
		}},
		"missing chunk": {streams: 2, through: func(stream int, m *kvpb.SnapshotMessage) error {
			if c := m.GetChunk(); c != nil && stream == 1 {
				chunks++
				if chunks == 3 {
					c.Offset += uint64(len(c.Data))
				}
			}
			return nil
		}},
	} {
		t.Run(name, func(t *testing.T) {
			chunks = 0
			l, n, m, b := snapshotPair(t, x.through)
			p := &sendProgress{}
			l.store.snapshots.sending[sendKey{m.Range, m.ToReplica}] = p
			must(t, l.store.snapshots.sendOne(context.Background(), m, p))
			b.wg.Wait()
			in, out := n.store.SnapshotStats(), l.store.SnapshotStats()
			if len(n.store.snapshots.staged) != 1 {
				t.Fatalf("got %d staged snapshots, want 1", len(n.store.snapshots.staged))
			}
			var st *staged
			total := uint64(0)
			for _, st = range n.store.snapshots.staged {
				for _, f := range st.offer.Files {
					total += f.Size
				}
			}
			if total < 6<<20 || b.streams != x.streams || in.Resumed != uint64(x.streams-1) || in.Received != 1 {
				t.Errorf("got %d bytes in %d streams, %+v; want %d streams", total, b.streams, in, x.streams)
			}
			if !x.again && in.BytesReceived != total {
				t.Errorf("received bytes: got %d, want %d, because a resumed stream does not repeat them",
					in.BytesReceived, total)
			}
			if lost := uint64(x.streams-1) * snapshotCreditBytes; !x.again && out.BytesSent > total+lost {
				t.Errorf("sent bytes: got %d, want at most %d, because only unacknowledged ones are repeated",
					out.BytesSent, total+lost)
			}
			if sent, size := l.store.Sending(m.Range); sent != total || size != total {
				t.Errorf("Sending: got %d of %d bytes, want %d of as many", sent, size, total)
			}
			if held := n.store.Receiving(); len(held) != 1 || held[0] != m.Range {
				t.Errorf("Receiving: got %v, want %s, which is not installed yet", held, m.Range)
			}
			if b.maxUnacked > snapshotCreditBytes {
				t.Errorf("unacknowledged bytes: got %d, want at most %d", b.maxUnacked, snapshotCreditBytes)
			}
			must(t, n.store.snapshots.verify(st))
			if _, err := l.eng.OpenFile(filepath.Join(l.eng.StagingDir(), "out-"+st.token, "000000.sst")); err == nil {
				t.Error("the sender has not deleted its tables")
			}
			// The follower already has this state, so Raft ignores the snapshot.
			n.step()
			if _, err := n.eng.OpenFile(st.paths[0]); err == nil || len(n.store.snapshots.staged) != 0 ||
				n.store.SnapshotStats().Installed != 0 {
				t.Errorf("ignored snapshot: got error %v for its file, %+v; want it deleted and not installed",
					err, n.store.SnapshotStats())
			}
		})
	}
}

// flushCounter counts the flushes of an engine.
type flushCounter struct {
	engine.Engine
	count int
}

func (f *flushCounter) Flush() error {
	f.count++
	return f.Engine.Flush()
}

// creationRecorder records for each new file whether it is a scratch file.
type creationRecorder struct {
	engine.Engine
	scratch []bool
}

func (c *creationRecorder) CreateFile(path string) (engine.File, error) {
	c.scratch = append(c.scratch, false)
	return c.Engine.CreateFile(path)
}

func (c *creationRecorder) CreateScratch(path string) (engine.File, error) {
	c.scratch = append(c.scratch, true)
	return c.Engine.CreateScratch(path)
}

// The first tables of an outgoing snapshot are scratch files, which stay in the page cache. Those of a large snapshot
// beyond the limit are written to disk.
func TestExportMemoryIsLimited(t *testing.T) {
	eng := &creationRecorder{Engine: engine.NewMem()}
	e := exporter{eng: eng, dir: filepath.Join(eng.StagingDir(), "out")}
	const tables = snapshotScratchBytes / snapshotTableBytes
	for range tables + 2 {
		must(t, e.nextTable())
	}
	must(t, e.finish())
	for i, scratch := range eng.scratch {
		if scratch != (i < tables) {
			t.Errorf("table %d: got scratch %t, want %t", i, scratch, i < tables)
		}
	}
}

// The memtables are flushed before the loop installs a snapshot. Otherwise, the ingestion would block all commits of
// the node meanwhile.
func TestMemtablesAreFlushedBeforeSnapshot(t *testing.T) {
	l, n, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
	count := &flushCounter{Engine: n.store.eng}
	n.store.eng = count
	must(t, l.store.snapshots.sendOne(context.Background(), m, &sendProgress{}))
	b.wg.Wait()
	if in := n.store.SnapshotStats(); count.count != 1 || in.Received != 1 || in.Installed != 0 {
		t.Errorf("before the installation: got %d flushes, %+v; want 1", count.count, in)
	}
}

// A refused or canceled snapshot is not retried.
func TestFailedSnapshotIsNotRetried(t *testing.T) {
	l, _, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
	m.ToReplica, m.Raft.To = 99, new(uint64(99))
	err := l.store.snapshots.sendOne(context.Background(), m, &sendProgress{})
	if refused := (*refusedError)(nil); !errors.As(err, &refused) || b.streams != 1 ||
		!strings.Contains(err.Error(), "replica 99") {
		t.Errorf("refused snapshot: got error %v after %d streams, want a refusal after 1", err, b.streams)
	}
	ctx, cancel := context.WithCancel(context.Background())
	b.through = func(int, *kvpb.SnapshotMessage) error { cancel(); return errBroken }
	if err := l.store.snapshots.sendOne(ctx, m, &sendProgress{}); err == nil || b.streams != 2 {
		t.Errorf("canceled snapshot: got error %v after %d streams, want one after 1 more", err, b.streams-1)
	}
	m.Raft.Snapshot.Metadata.Index = new(uint64(1 << 40))
	if err := l.store.snapshots.sendOne(context.Background(), m, &sendProgress{}); err == nil || b.streams != 2 {
		t.Errorf("snapshot at a future index: got error %v, want one without a stream", err)
	}
}

func goodOffer(t testing.TB, n *simNode) *kvpb.SnapshotOffer {
	d := n.store.View(base.RangeDefault).Descriptor
	return &kvpb.SnapshotOffer{
		Token: []byte("1-4-1"), RangeId: uint64(base.RangeDefault), FromReplica: 2, ToReplica: uint64(n.id),
		Range: proto.CloneOf(d), Files: []*kvpb.SnapshotFile{{Size: 10, Checksum: 1}},
		Raft: encode(t, &raftpb.Message{
			Type: raftpb.MsgSnap.Enum(),
			From: new(uint64(2)),
			To:   new(uint64(n.id)),
			Term: new(uint64(6)),
			Snapshot: &raftpb.Snapshot{
				Metadata: &raftpb.SnapshotMetadata{
					Index:     new(uint64(50)),
					Term:      new(uint64(6)),
					ConfState: raftgroup.ConfState(d),
				},
			},
		}),
	}
}

func TestInvalidSnapshotOfferIsRefused(t *testing.T) {
	n := newSimCluster(t, 1, mem).nodes[0]
	if _, err := n.store.checkOffer(2, goodOffer(t, n)); err != nil {
		t.Fatal(err)
	}
	raft := func(o *kvpb.SnapshotOffer, f func(*raftpb.Message)) {
		m := &raftpb.Message{}
		must(t, proto.Unmarshal(o.Raft, m))
		f(m)
		o.Raft = encode(t, m)
	}
	for name, spoil := range map[string]func(*kvpb.SnapshotOffer){
		"no raft message": func(o *kvpb.SnapshotOffer) { o.Raft = nil },
		"garbage":         func(o *kvpb.SnapshotOffer) { o.Raft = []byte{0xff} },
		"not a snapshot": func(o *kvpb.SnapshotOffer) {
			raft(o, func(m *raftpb.Message) { m.Type = raftpb.MsgApp.Enum() })
		},
		"another sender": func(o *kvpb.SnapshotOffer) { o.FromReplica = 3 },
		"index below the first": func(o *kvpb.SnapshotOffer) {
			raft(o, func(m *raftpb.Message) { m.Snapshot.Metadata.Index = new(uint64(3)) })
		},
		"no configuration": func(o *kvpb.SnapshotOffer) {
			raft(o, func(m *raftpb.Message) { m.Snapshot.Metadata.ConfState = nil })
		},
		"another configuration": func(o *kvpb.SnapshotOffer) {
			raft(o, func(m *raftpb.Message) { m.Snapshot.Metadata.ConfState.Voters = []uint64{1, 2} })
		},
		"no descriptor":    func(o *kvpb.SnapshotOffer) { o.Range = nil },
		"an empty span":    func(o *kvpb.SnapshotOffer) { o.Range.Start, o.Range.End = []byte("b"), []byte("a") },
		"another range":    func(o *kvpb.SnapshotOffer) { o.Range.RangeId = 9 },
		"another keyspace": func(o *kvpb.SnapshotOffer) { o.Range.KeyspaceId = uint64(base.KeyspaceSys) },
		"another node":     func(o *kvpb.SnapshotOffer) { o.Range.Replicas[0].NodeId = 44 },
		"no token":         func(o *kvpb.SnapshotOffer) { o.Token = nil },
		"path as token":    func(o *kvpb.SnapshotOffer) { o.Token = []byte("../x") },
		"a long token":     func(o *kvpb.SnapshotOffer) { o.Token = bytes.Repeat([]byte("a"), 65) },
		"no files":         func(o *kvpb.SnapshotOffer) { o.Files = nil },
		"an empty file":    func(o *kvpb.SnapshotOffer) { o.Files = append(o.Files, &kvpb.SnapshotFile{}) },
		"too many files": func(o *kvpb.SnapshotOffer) {
			o.Files = make([]*kvpb.SnapshotFile, snapshotMaxFiles+1)
			for i := range o.Files {
				o.Files[i] = &kvpb.SnapshotFile{Size: 1}
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			o := goodOffer(t, n)
			spoil(o)
			s := &scriptedStream{t: t}
			s.add(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Offer{Offer: o}})
			if err := n.store.HandleSnapshot(context.Background(), 2, s); err != nil {
				t.Fatal(err)
			}
			if len(s.sent) != 1 || s.sent[0].GetResume().GetRefused() == "" || len(n.store.snapshots.staged) != 0 {
				t.Errorf("got responses %v, want a refusal", s.sent)
			}
		})
	}
}

// Whatever a peer sends, only complete snapshots reach Raft.
func FuzzSnapshotStream(f *testing.F) {
	eng := newSimCluster(f, 1, mem)
	n := eng.nodes[0]
	f.Add(encode(f, goodOffer(f, n)), encode(f, &kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Chunk{
		Chunk: &kvpb.SnapshotChunk{Data: []byte("0123456789"), Checksum: xxhash.Sum64([]byte("0123456789"))},
	}}))
	f.Add([]byte{}, []byte{0xff})
	f.Fuzz(func(t *testing.T, rawOffer, raw []byte) {
		o := &kvpb.SnapshotOffer{}
		if proto.Unmarshal(rawOffer, o) != nil {
			return
		}
		s := &scriptedStream{t: t}
		s.add(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Offer{Offer: o}})
		s.incoming = append(s.incoming, raw)
		s.add(&kvpb.SnapshotMessage{Body: &kvpb.SnapshotMessage_Done{Done: &kvpb.SnapshotDone{}}})
		before := n.store.SnapshotStats().Received
		err := n.store.HandleSnapshot(context.Background(), 2, s)
		whole := n.store.SnapshotStats().Received > before
		if whole && err != nil {
			t.Fatalf("complete snapshot: got error %v", err)
		}
		for token, st := range n.store.snapshots.staged {
			if st.busy && !whole {
				t.Fatal("snapshot is still busy after its stream has ended")
			}
			n.store.snapshots.drop(token)
		}
	})
}

// The limiter of this test permits only its burst.
func TestSnapshotRateIsLimited(t *testing.T) {
	l, _, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
	const burst = 2 << 20
	l.store.snapshots.sendRate = rate.NewLimiter(0, burst)
	dir := filepath.Join(l.eng.StagingDir(), "out-test")
	offer, files, err := l.store.snapshots.prepare(m, "test", dir, l.eng.TableFormat())
	must(t, err)
	defer closeAll(files)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	err = l.store.snapshots.stream(ctx, m.ToNode, offer, files, &sendProgress{})
	b.wg.Wait()
	if sent := l.store.SnapshotStats().BytesSent; err == nil || sent > burst || sent+snapshotChunkBytes <= burst {
		t.Errorf("got %d sent bytes, error %v; want about %d", sent, err, burst)
	}
}

// The files of an incomplete snapshot are removed when no stream can resume it any more.
func TestAbandonedSnapshotIsRemoved(t *testing.T) {
	ctx, cancel := context.WithCancel(context.Background())
	chunks := 0
	l, n, m, b := snapshotPair(t, func(_ int, m *kvpb.SnapshotMessage) error {
		if m.GetChunk() != nil {
			chunks++
			if chunks == 5 {
				cancel()
				return errBroken
			}
		}
		return nil
	})
	if err := l.store.snapshots.sendOne(ctx, m, &sendProgress{}); err == nil {
		t.Fatal("broken stream: got no error")
	}
	b.wg.Wait()
	var path string
	var broken base.Instant
	for _, st := range n.store.snapshots.staged {
		path, broken = st.paths[0], st.brokenAt
	}
	staged := func(after time.Duration) error {
		n.store.snapshots.expire(broken.Add(after))
		f, err := n.eng.OpenFile(path)
		if err == nil {
			must(t, f.Close())
		}
		return err
	}
	if err := staged(snapshotResumeWithin - 1); err != nil {
		t.Errorf("while the sender may resume: got error %v for the received file", err)
	}
	if err := staged(snapshotResumeWithin); err == nil || len(n.store.snapshots.staged) != 0 {
		t.Error("after that: the received file still exists")
	}
}

// formatEngine reads table formats up to newest. refuse, if set, is returned by CheckTable.
type formatEngine struct {
	engine.Engine
	newest  engine.TableFormat
	refuse  error
	written []engine.TableFormat
}

func (e *formatEngine) TableFormat() engine.TableFormat { return e.newest }

func (e *formatEngine) CheckTable(path string) error {
	return errors.Join(e.refuse, e.Engine.CheckTable(path))
}

func (e *formatEngine) NewTable(w io.WriteCloser, format engine.TableFormat) (engine.TableWriter, error) {
	e.written = append(e.written, format)
	return e.Engine.NewTable(w, format)
}

// A snapshot is written in the newest table format that both nodes read. The sender learns the receiver's from the
// handshake, and remembers it.
func TestSnapshotTableFormat(t *testing.T) {
	for _, x := range []struct {
		sender, receiver, want engine.TableFormat
		streams                int // for two snapshots
	}{{7, 7, 7, 2}, {7, 6, 6, 3}, {6, 7, 6, 2}} {
		l, n, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
		from := &formatEngine{Engine: l.store.eng, newest: x.sender}
		to := &formatEngine{Engine: n.store.eng, newest: x.receiver}
		l.store.eng, n.store.eng = from, to
		for range 2 {
			must(t, l.store.snapshots.sendOne(context.Background(), m, &sendProgress{}))
			b.wg.Wait()
			n.step()
		}
		if got := from.written[len(from.written)-1]; got != x.want || b.streams != x.streams {
			t.Errorf("format %d to %d: tables in format %d over %d streams, want format %d over %d",
				x.sender, x.receiver, got, b.streams, x.want, x.streams)
		}
	}
}

// A snapshot whose tables the receiver's engine would refuse ends with an error at the sender. It never reaches Raft,
// so the replica stays as it is.
func TestRefusedTablesDoNotAffectReplica(t *testing.T) {
	l, n, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
	before := n.store.View(m.Range).AppliedIndex
	n.store.eng = &formatEngine{Engine: n.store.eng, newest: 1, refuse: errors.New("unknown key schema")}
	err := l.store.snapshots.sendOne(context.Background(), m, &sendProgress{})
	b.wg.Wait()
	n.step()
	if refused := (*refusedError)(nil); !errors.As(err, &refused) ||
		!strings.Contains(err.Error(), "unknown key schema") || b.streams != 1 {
		t.Errorf("sender: got error %v after %d streams, want the refusal after 1", err, b.streams)
	}
	if got := n.store.SnapshotStats(); got.Received != 0 || len(n.store.snapshots.staged) != 0 ||
		n.store.View(m.Range).AppliedIndex != before {
		t.Errorf("receiver: got %+v, want no snapshot and an unchanged replica", got)
	}
}
