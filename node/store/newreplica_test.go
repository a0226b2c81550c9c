package store

import (
	"errors"
	"testing"

	"github.com/cairndb/cairn/kv/engine"
)

type noRangeDeletions struct{ engine.Writer }

func (noRangeDeletions) DeleteRange(_, _ []byte) error {
	return errors.New("got a range deletion, want none: they make the creation of many replicas quadratic")
}

func TestNewReplicaWritesNoRangeTombstone(t *testing.T) {
	b := engine.NewMem().NewBatch()
	defer b.Close()
	must(t, WriteReplica(noRangeDeletions{b}, FirstDescriptors(1)[3], 1))
}
