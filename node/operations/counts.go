package operations

import "github.com/cairndb/cairn/api/metapb"

// Counts has the number of operations in each state. Only the node that leads `sys` counts running and paused
// operations. An operation that has ended is counted by the node that ended it.
type Counts struct {
	Running, Paused int
	Done, Failed    uint64 // since the node's start
}

// Counts returns the current counts.
func (m *Manager) Counts() Counts {
	c := &m.ledger.counts
	return Counts{
		Running: int(c.running.Load()),
		Paused:  int(c.paused.Load()),
		Done:    uint64(c.done.Load()),
		Failed:  uint64(c.failed.Load()),
	}
}

// countActive sets the counts of active operations.
func (l *ledger) countActive(ops []*metapb.Operation) {
	var running, paused int64
	for _, op := range ops {
		switch op.State {
		case metapb.OperationState_OPERATION_STATE_RUNNING:
			running++
		case metapb.OperationState_OPERATION_STATE_PAUSED:
			paused++
		}
	}
	l.counts.running.Store(running)
	l.counts.paused.Store(paused)
}
