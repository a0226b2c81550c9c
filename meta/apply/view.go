package apply

import (
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
)

// View is the state of a range that is needed to read its data.
type View struct {
	Descriptor   *metapb.RangeDescriptor
	Counters     eval.Counters
	AppliedIndex uint64
	AppliedTerm  uint64
	Bulk         *eval.BulkDeletes // unfinished deletions
	Intents      eval.Intents      // nil if there are none
	Records      *kvpb.TxnRecords  // nil if there are none
}

// ReadView reads the view of a range. With an engine snapshot, the view matches the data in it. If the store has no
// initialized replica of the range, it returns a *base.RangeMoved.
func ReadView(r engine.Reader, id base.RangeID) (View, error) {
	rep, err := Load(r, id)
	if err != nil {
		return View{}, err
	}
	if rep == nil {
		return View{}, &base.RangeMoved{Range: id}
	}
	return rep.View(), nil
}

// View returns the state after the last applied entry, for readers of the engine that see exactly that state.
func (r *Replica) View() View {
	return View{
		Descriptor:   r.desc,
		Counters:     r.counters,
		AppliedIndex: r.applied.index,
		AppliedTerm:  r.applied.term,
		Bulk:         r.bulk,
		Intents:      r.intents,
		Records:      r.records,
	}
}

// Env returns a new environment for a read. Reads must not share one.
func (v *View) Env() *eval.Env {
	return &eval.Env{
		Range:        base.RangeID(v.Descriptor.RangeId),
		Keyspace:     base.KeyspaceID(v.Descriptor.KeyspaceId),
		Start:        v.Descriptor.Start,
		End:          v.Descriptor.End,
		Counters:     v.Counters,
		Bulk:         v.Bulk,
		Intents:      v.Intents,
		WantResponse: true,
	}
}
