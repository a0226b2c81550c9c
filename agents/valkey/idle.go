package valkey

import (
	"context"
	"maps"
)

// Probe implements supervisor.Prober. The section replication takes a fraction of the time of those that Observe reads.
func (d *driver) Probe(ctx context.Context) (isUnchanged bool, _ error) {
	i, err := d.readState(ctx, "replication")
	if err != nil {
		return false, d.explainBusy(ctx, err)
	}
	hasWork := d.guard.Load() != writeGuard{} ||
		!d.isInForce(ctx, d.machine.settings.Load(), d.machine.certificate.Load())
	return !hasWork && i.replicatesLike(d.follower.seen), nil
}

// replicatesLike reports whether two states of a server have the same role, position, primary and replicas.
func (i info) replicatesLike(other info) bool {
	for _, key := range []string{
		"role", "master_replid", "master_repl_offset", "slave_repl_offset", "master_host", "master_port",
		"master_link_status", "connected_slaves",
	} {
		if i[key] != other[key] {
			return false
		}
	}
	return maps.Equal(i.acked(), other.acked())
}
