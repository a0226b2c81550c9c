package cluster

import "time"

// RecordFault records that a fault is active from now on, until RecordRecovery. A new cluster starts in this state,
// because faults disturb its formation.
func (c *Cluster) RecordFault() { c.recoveredAt.Store(nil) }

// RecordRecovery records that the cluster has recovered from all faults.
func (c *Cluster) RecordRecovery() { c.recoveredAt.CompareAndSwap(nil, new(time.Now())) }

// HadNoFaultSince reports whether no fault was active between start and now. A fault counts for a while after its
// recovery: a node may serve while it is still suspect, and polls for the changes that it has missed every 5 seconds.
func (c *Cluster) HadNoFaultSince(start time.Time) bool {
	recovered := c.recoveredAt.Load()
	return recovered != nil && start.Sub(*recovered) >= 10*time.Second+10*c.RoundTrip
}

// ClocksMayBeWrong reports whether a nemesis has changed a wall clock. The effects can outlast the recovery.
func (c *Cluster) ClocksMayBeWrong() bool { return c.clockFaults.Load() || c.ClocksWereWrong.Load() }
