package raftgroup

import (
	"errors"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// failingStore is a LogStore that returns err, if set, from every call.
type failingStore struct {
	LogStore
	err error
}

func (s *failingStore) Load(id base.RangeID) (StoredReplica, error) {
	if s.err != nil {
		return StoredReplica{}, s.err
	}
	return s.LogStore.Load(id)
}

func (s *failingStore) Entries(id base.RangeID, lo, hi, maxBytes uint64, terms Terms) ([]*raftpb.Entry, error) {
	if s.err != nil {
		return nil, s.err
	}
	return s.LogStore.Entries(id, lo, hi, maxBytes, terms)
}

func (s *failingStore) Descriptor(id base.RangeID) (*metapb.RangeDescriptor, error) {
	if s.err != nil {
		return nil, s.err
	}
	return s.LogStore.Descriptor(id)
}

// TestStepReturnsStoreError: an error of the LogStore ends the step, wherever it occurs in the loop or in Raft.
func TestStepReturnsStoreError(t *testing.T) {
	errDisk := errors.New("disk failed")
	wantFailed := func(t *testing.T, loop *Loop, now base.Instant, ev Events) {
		t.Helper()
		for range 2 { // the loop stays failed
			if eff, err := loop.Step(now, &ev); !errors.Is(err, errDisk) || eff != nil {
				t.Fatalf("Step returned effects %v, error %v; want error %v only", eff, err, errDisk)
			}
			ev = Events{}
		}
	}
	t.Run("load a replica", func(t *testing.T) {
		store := &failingStore{}
		l := newLone(t, func(c *Config) { store.LogStore = c.Store; c.Store = store })
		store.err = errDisk
		wantFailed(t, l.node.loop, l.world.now, Events{Admin: []Admin{{Range: testRange + 1, Start: true}}})
	})
	t.Run("read committed entries", func(t *testing.T) {
		store := &failingStore{}
		l := newLone(t, func(c *Config) { store.LogStore = c.Store; c.Store = store })
		l.lead()
		l.propose(1)
		l.step(l.durable())
		l.restart()
		store.err = errDisk
		heartbeat := message(2, &raftpb.Message{
			Type:   raftpb.MsgHeartbeat.Enum(),
			Term:   new(uint64(7)),
			Commit: new(uint64(12)),
		})
		wantFailed(t, l.node.loop, l.world.now, Events{Messages: []Message{heartbeat}})
	})
	for name, wake := range map[string]func(*Loop) Events{
		"wake a hibernated replica": func(*Loop) Events { return Events{Reads: []Read{{leaseRange, 1}}} },
		"status of a hibernated replica": func(loop *Loop) Events {
			if st, ok := loop.Status(leaseRange); ok {
				t.Errorf("Status returned %+v from a failed store", st)
			}
			return Events{}
		},
	} {
		t.Run(name, func(t *testing.T) {
			stores := map[base.NodeID]*failingStore{}
			w := newLeaseWorld(t, func(c *Config) {
				c.HibernateAfter = 3 * time.Second
				stores[c.Node] = &failingStore{LogStore: c.Store}
				c.Store = stores[c.Node]
			})
			w.run(10 * time.Second)
			n := w.sorted()[0]
			if n.cold == 0 {
				t.Fatal("the replica did not hibernate")
			}
			stores[n.id].err = errDisk
			wantFailed(t, n.loop, w.now, wake(n.loop))
		})
	}
}
