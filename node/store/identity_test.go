package store

import (
	"errors"
	"testing"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/kv/engine"
)

// unwritableEngine hands out batches that refuse all keys, and counts the open ones.
type unwritableEngine struct {
	engine.Engine
	open int
}

func (e *unwritableEngine) NewBatch() engine.Batch {
	e.open++
	return unwritableBatch{e.Engine.NewBatch(), e}
}

type unwritableBatch struct {
	engine.Batch
	engine *unwritableEngine
}

func (unwritableBatch) Set(_, _ []byte) error { return errors.ErrUnsupported }

func (b unwritableBatch) Close() error {
	b.engine.open--
	return b.Batch.Close()
}

func TestFailedWritesCloseTheirBatches(t *testing.T) {
	eng, id := &unwritableEngine{Engine: engine.NewMem()}, &metapb.StoreIdentity{NodeId: 1}
	check := func(name string, err error) {
		t.Helper()
		if !errors.Is(err, errors.ErrUnsupported) || eng.open != 0 {
			t.Errorf("%s: got error %v and %d open batches, want the batch's error and none", name, err, eng.open)
		}
		eng.open = 0
	}
	check("Bootstrap", Bootstrap(eng, id, &metapb.NodeRecord{}))
	check("Adopt", Adopt(eng, id, &metapb.AddressBook{}))
	check("WriteConsent", WriteConsent(eng, &clusterpb.ConsentRequest{}))
	check("DeclareLost", DeclareLost(eng, []uint64{2}))
}
