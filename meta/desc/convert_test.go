package desc_test

import (
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

func TestConversionIsRevertedOnlyBeforeItsEnd(t *testing.T) {
	const none, started, finished = metapb.Conversion_CONVERSION_UNSPECIFIED,
		metapb.Conversion_CONVERSION_STARTED, metapb.Conversion_CONVERSION_FINISHED
	d := &metapb.RangeDescriptor{KeyspaceId: uint64(base.KeyspaceDefault)}
	for i, step := range []struct {
		to         metapb.Conversion
		generation uint64 // the generation afterwards; 0 if the step is refused
	}{
		{finished, 0}, {started, 1}, {started, 1}, {none, 2}, {7, 0}, {started, 3},
		{finished, 4}, {finished, 4}, {started, 0}, {none, 0},
	} {
		next, err := desc.Convert(d, step.to)
		if next.GetGeneration() != step.generation || (err == nil) != (step.generation > 0) ||
			desc.CanSplit(next) != (step.generation == 4) {
			t.Fatalf("step %d: got %s, %v; want generation %d", i, desc.Format(next), err, step.generation)
		}
		if err == nil {
			d = next
		}
	}
	if _, err := desc.Convert(&metapb.RangeDescriptor{KeyspaceId: uint64(base.KeyspaceSys)}, started); err == nil {
		t.Error("sys was converted")
	}
}
