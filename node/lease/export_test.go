package lease

import (
	"context"

	"github.com/cairndb/cairn/internal/base"
)

// Coordinator returns the coordinator of a keyspace, so that a test can act between its steps.
func (l *Leases) Coordinator(ctx context.Context, ks base.KeyspaceID) Coordinator {
	return l.coordinator(ctx, ks)
}

// QueuedKeepAlives returns how many leases wait for the next request to the leader of a range.
func (l *Leases) QueuedKeepAlives(ks base.KeyspaceID, id base.RangeID) int {
	l.keepAlives.mu.Lock()
	defer l.keepAlives.mu.Unlock()
	if q := l.keepAlives.queues[queueKey{keyspace: ks, rangeID: id}]; q != nil {
		return len(*q)
	}
	return 0
}

// KeepAliveQueues returns the number of ranges whose leaders are being asked about leases.
func (l *Leases) KeepAliveQueues() int {
	l.keepAlives.mu.Lock()
	defer l.keepAlives.mu.Unlock()
	return len(l.keepAlives.queues)
}
