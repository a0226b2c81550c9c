package store

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/time/rate"

	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/transport"
)

// peerNet is a bulkNet that reports the status of its peer.
type peerNet struct {
	*bulkNet
	peer transport.PeerStatus
}

func (p *peerNet) Peers() []transport.PeerStatus { return []transport.PeerStatus{p.peer} }

// A snapshot that cannot arrive leaves its slot to others. One that has partly arrived is resumed after a short outage.
func TestSnapshotToDeadNodeFreesItsSlot(t *testing.T) {
	for name, x := range map[string]struct {
		diesAt  int // number of the message; 0: before the first
		streams int
		sent    bool
	}{"before": {0, 0, false}, "at the offer": {1, 1, false}, "after some chunks": {5, 2, true}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l, n, m, b := snapshotPair(t, nil)
				net := &peerNet{b, transport.PeerStatus{Node: n.id, Up: x.diesAt > 0}}
				l.store.transport = net
				messages := 0
				b.through = func(stream int, _ *kvpb.SnapshotMessage) error {
					messages++
					if messages < x.diesAt || x.sent && stream > 1 {
						return nil
					}
					net.peer.Up = false
					return errBroken
				}
				p := &sendProgress{}
				err := l.store.snapshots.sendOne(context.Background(), m, p)
				if exported := p.size.Load() > 0; (err == nil) != x.sent ||
					b.streams != x.streams || exported != (x.streams > 0) {
					t.Errorf("got error %v after %d streams, exported %t; want success %t after %d",
						err, b.streams, exported, x.sent, x.streams)
				}
			})
		})
	}
}

// The replica is removed while its snapshot waits for a slot.
func TestSnapshotForRemovedReplicaIsNotExported(t *testing.T) {
	l, _, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
	v := *l.store.View(m.Range)
	v.Descriptor = desc.Clone(v.Descriptor)
	desc.ReplicaOn(v.Descriptor, m.ToNode).ReplicaId = v.Descriptor.NextReplicaId
	v.Descriptor.NextReplicaId++
	l.store.replica(m.Range).view.Store(&v)
	p := &sendProgress{}
	if err := l.store.snapshots.sendOne(context.Background(), m, p); err == nil ||
		b.streams != 0 || p.size.Load() != 0 {
		t.Errorf("got error %v after %d streams, %d bytes exported; want an error before the export",
			err, b.streams, p.size.Load())
	}
}

// hungDisk blocks the first write of a snapshot, or the flush at its end, until resume is closed.
type hungDisk struct {
	engine.Engine
	atFlush bool
	resume  chan struct{}
}

func (d *hungDisk) CreateFile(path string) (engine.File, error) {
	if !d.atFlush {
		<-d.resume
	}
	return d.Engine.CreateFile(path)
}

func (d *hungDisk) Flush() error {
	<-d.resume
	return d.Engine.Flush()
}

func TestSnapshotToHungNodeFreesItsSlot(t *testing.T) {
	for name, atFlush := range map[string]bool{"first write": false, "flush": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l, n, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
				disk := &hungDisk{n.store.eng, atFlush, make(chan struct{})}
				defer close(disk.resume)
				n.store.eng = disk
				ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
				defer cancel()
				if err := l.store.snapshots.sendOne(ctx, m, &sendProgress{}); err == nil ||
					errors.Is(err, context.DeadlineExceeded) || b.streams != 1 {
					t.Errorf("got error %v after %d streams, want the sender to give up after 1", err, b.streams)
				}
			})
		})
	}
}

// The time that a sender waits for its own rate limit is not a stall of the receiver.
func TestSlowSnapshotIsNotCanceled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
		l.store.exec = &goroutineExecutor{store: l.store}
		l.store.LimitSnapshots(snapshotChunkBytes / 3600) // an hour for each chunk
		l.store.snapshots.exportRate.SetLimit(rate.Inf)
		if err := l.store.snapshots.sendOne(context.Background(), m, &sendProgress{}); err != nil || b.streams != 1 {
			t.Errorf("got error %v after %d streams, want success after 1", err, b.streams)
		}
	})
}

// The sender backs off after a failure, because Raft asks again with the next heartbeat, and each attempt exports the
// whole range.
func TestFailingSnapshotsBackOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _, m, b := snapshotPair(t, func(int, *kvpb.SnapshotMessage) error { return nil })
		m.ToReplica, m.Raft.To = 99, new(uint64(99)) // the receiver refuses it
		for start := time.Now(); time.Since(start) < time.Minute && b.streams <= 15; {
			if err := l.store.snapshots.sendOne(context.Background(), m, &sendProgress{}); err == nil {
				t.Fatal("got no error, want a refusal")
			}
		}
		if b.streams > 15 {
			t.Errorf("got %d exports within a minute, want at most 15", b.streams)
		}
	})
}
