package store

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/raftgroup"
	"github.com/cairndb/cairn/transport"
)

// No loop runs in this test, so any request to one would hang.
func TestHandOverIgnoresFollowers(t *testing.T) {
	eng := engine.NewMem()
	must(t, Bootstrap(eng, &metapb.StoreIdentity{
		ClusterId: 7,
		NodeId:    1,
		StoreUuid: make([]byte, 16),
		Format:    FormatVersion,
	}, &metapb.NodeRecord{NodeId: 1}))
	s, err := New(Config{Engine: eng, Node: 1, Incarnation: 1, OnFatal: func(err error) { t.Error(err) }})
	must(t, err)
	defer s.cache.close()
	for _, d := range FirstDescriptors(1) {
		s.onStateChange(&raftgroup.StateChange{
			Range:      base.RangeID(d.RangeId),
			Replica:    1,
			Role:       raftgroup.Follower,
			Descriptor: d,
		})
	}
	ctx, cancel := context.WithTimeoutCause(t.Context(), 10*time.Second, errors.New("HandOver waits for a loop"))
	defer cancel()
	s.HandOver(ctx)
	if ctx.Err() != nil {
		t.Error(context.Cause(ctx))
	}
}

// liveWire delivers frames between running stores in one process. Frames to one node arrive in order.
type liveWire struct {
	sentFrames
	from   base.NodeID
	inbox  [4]chan func()
	closed <-chan struct{}
	stores *[4]*Store
}

func (w *liveWire) Send(to base.NodeID, c transport.Class, frame []byte) error {
	handle := func() { _ = w.stores[to].HandleRaft(w.from, frame) } // errors are only logged
	if c == transport.Support {
		handle = func() { _ = w.stores[to].HandleSupport(w.from, frame) }
	}
	select {
	case w.inbox[to] <- handle:
	case <-w.closed:
	}
	return nil
}

// HandOver returns when other nodes lead all ranges.
func TestHandOverTransfersAllLeaderships(t *testing.T) {
	const ranges = 200
	var stores [4]*Store
	var inbox [4]chan func()
	closed := make(chan struct{})
	var carriers sync.WaitGroup
	for n := base.NodeID(1); n <= 3; n++ {
		inbox[n] = make(chan func(), 10_000)
		eng := engine.NewMem()
		batch := eng.NewBatch()
		for id := range ranges {
			must(t, WriteReplica(batch, singleKeyDescriptor(id), base.ReplicaID(n)))
		}
		must(t, commitSync(batch))
		s, err := New(Config{
			Engine:      eng,
			Node:        n,
			Incarnation: 1,
			Seed:        uint64(n),
			OnFatal:     func(err error) { t.Error(err) },
		})
		must(t, err)
		stores[n] = s
	}
	for n := base.NodeID(1); n <= 3; n++ {
		must(t, stores[n].Start(&liveWire{from: n, inbox: inbox, closed: closed, stores: &stores}))
	}
	for n := base.NodeID(1); n <= 3; n++ { // after all stores have started
		carriers.Go(func() {
			for {
				select {
				case handle := <-inbox[n]:
					handle()
				case <-closed:
					return
				}
			}
		})
	}
	defer func() {
		close(closed)
		carriers.Wait()
		for _, s := range stores[1:] {
			s.Stop()
		}
	}()
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	defer cancel()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for led := 0; led < ranges; {
		select {
		case <-tick.C:
		case <-ctx.Done():
			t.Fatalf("got leaders for %d of %d ranges within a minute", led, ranges)
		}
		led = 0
		for _, s := range stores[1:] {
			n, _ := s.Leaders()
			led += n
		}
	}
	for _, s := range stores[1:] { // one after the other, as in a rolling restart
		before, _ := s.Leaders()
		began := time.Now()
		s.HandOver(ctx)
		after := len(s.successors(ctx))
		t.Logf("transferred %d leaderships in %s", before, time.Since(began))
		if after > 0 || ctx.Err() != nil {
			t.Errorf("got %d of %d leaderships after HandOver, error %v; want 0", after, before, ctx.Err())
		}
	}
}
