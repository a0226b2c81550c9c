package operations

import (
	"context"

	"github.com/cairndb/cairn/api/metapb"
)

// trace adds committed changes to the traces of their operations. r has the records from before the changes.
func (m *Manager) trace(ctx context.Context, r *records, changed ...*metapb.Operation) {
	for _, op := range changed {
		old, _ := r.operation(op.OpId) // nil for a new operation
		m.cfg.Tracer.Operation(ctx, old, op)
	}
}
