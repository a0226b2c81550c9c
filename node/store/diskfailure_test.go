package store

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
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
