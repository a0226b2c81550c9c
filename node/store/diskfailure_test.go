package store

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
)

var errDiskFull = errors.New("no space left on device")

// stoppableEngine fails all reads once it is stopped, like Pebble after a disk error.
type stoppableEngine struct {
	engine.Engine
	stopped atomic.Bool
}

func (e *stoppableEngine) Get(key []byte) ([]byte, error) {
	if e.stopped.Load() {
		return nil, errDiskFull
	}
	return e.Engine.Get(key)
}

// The first event after the disk failure wakes a hibernated replica, which reads its state from the engine.
func TestDiskFailureStopsStoreWithHibernatedReplicas(t *testing.T) {
	eng := &stoppableEngine{Engine: engine.NewMem()}
	must(t, Bootstrap(eng, &metapb.StoreIdentity{
		ClusterId: 7,
		NodeId:    1,
		StoreUuid: make([]byte, 16),
		Format:    FormatVersion,
	}, &metapb.NodeRecord{NodeId: 1}))
	hibernated, fatal := make(chan struct{}, 1), make(chan error, 1)
	s, err := New(Config{
		Engine: eng, Node: 1, Incarnation: 1, Loops: 1, HibernateAfter: 20 * time.Millisecond,
		OnFatal: func(err error) { fatal <- err },
	})
	must(t, err)
	s.Observe(Observers{Hibernated: onHibernated(func(d *metapb.RangeDescriptor) {
		if base.RangeID(d.RangeId) == base.RangeDefault {
			hibernated <- struct{}{}
		}
	})})
	must(t, s.Start(nil))
	defer s.Stop()
	<-hibernated

	eng.stopped.Store(true)
	read := make(chan error, 1)
	s.ReadIndex(base.RangeDefault, s.Now().Add(10*time.Second), func(_ proto.Message, err error) { read <- err })
	if err := <-fatal; !errors.Is(err, errDiskFull) {
		t.Errorf("fatal error: got %v, want %v", err, errDiskFull)
	}
	s.Stop()
	if err := <-read; err == nil || errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("read on the stopped store: got %v, want an error before its deadline", err)
	}
}

// flakyEngine fails the reads from as many snapshots as failures says, but only from every second one.
type flakyEngine struct {
	engine.Engine
	failures  int
	failsNext bool
}

func (e *flakyEngine) NewSnapshot() engine.Snapshot {
	fails := e.failsNext
	if fails {
		e.failures--
	}
	e.failsNext = !fails && e.failures > 0
	if fails {
		return failingSnapshot{e.Engine.NewSnapshot()}
	}
	return e.Engine.NewSnapshot()
}

type failingSnapshot struct{ engine.Snapshot }

func (failingSnapshot) Get([]byte) ([]byte, error) { return nil, errDiskFull }

// A read of a hibernated replica loads its state twice: to begin, and to validate the result.
func TestReadIsNotRepeatedIfItsValidationFails(t *testing.T) {
	for name, read := range map[string]func(*Store) error{
		"range": func(s *Store) error {
			return s.Read(leftRange, &pb.RangeRequest{Key: []byte("b")}, &pb.RangeResponse{})
		},
		"changes": func(s *Store) error {
			_, err := s.Changes(leftRange, &kvpb.ChangesRequest{KeyspaceId: uint64(splitSpace), Start: []byte("b")})
			return err
		},
	} {
		eng := &flakyEngine{}
		wrap := func(e engine.Engine) engine.Engine {
			eng.Engine = e
			return eng
		}
		n := newSplitNodeOn(t, wrap, func(engine.Writer) {})
		n.hibernate(t, leftRange)
		eng.failures = 100
		if err := read(n.store); !errors.Is(err, errDiskFull) || eng.failures != 99 {
			t.Errorf("%s: got %v after %d failures, want the first error of the engine", name, err, 100-eng.failures)
		}
	}
}
