package routertest

import (
	"errors"
	"sync/atomic"

	"github.com/cairndb/cairn/kv/engine"
)

// faultyEngine implements Node.SnapshotsFail.
type faultyEngine struct {
	engine.Engine
	fails *atomic.Bool
}

func (e faultyEngine) NewSnapshot() engine.Snapshot {
	return faultySnapshot{e.Engine.NewSnapshot(), e.fails}
}

type faultySnapshot struct {
	engine.Snapshot
	fails *atomic.Bool
}

func (s faultySnapshot) Get(key []byte) ([]byte, error) {
	if s.fails.Load() {
		return nil, errors.New("too many open files")
	}
	return s.Snapshot.Get(key)
}
