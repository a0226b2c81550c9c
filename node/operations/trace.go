package operations

import (
	"context"

	"github.com/cairndb/cairn/api/metapb"
)

// trace adds committed changes to the traces of their operations. r has the records that they replaced.
func (m *Manager) trace(ctx context.Context, r *records, changed ...*metapb.Operation) {
	for _, op := range changed {
		old, _ := r.operation(op.OpId) // nil for a new one
		m.cfg.Tracer.Operation(ctx, old, op)
	}
}
