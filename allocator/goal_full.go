package allocator

import "fmt"

// A node whose disk is almost full sheds replicas before any other balancing, even if it holds less than its share. The
// node stops receiving replicas at DiskFull, and starts shedding them at the higher diskShedding. The gap between the
// two thresholds keeps a shed replica from being moved straight back.
//
// Disks report freed space late. So the planner estimates the usage from the node's last report and the replicas that
// have arrived or left since.

// diskShedding is the share of a disk above which its node sheds replicas.
const diskShedding = 0.97

// projectedDiskUsed returns the disk usage once all decisions in flight have completed.
func (n *node) projectedDiskUsed() int64 { return n.DiskUsed + n.sum[dimBytes] - n.bytesAtReport }

// isShedding reports whether the node sheds replicas.
func (n *node) isShedding() bool {
	return n.DiskBytes > 0 && n.State == Active && float64(n.projectedDiskUsed()) > diskShedding*float64(n.DiskBytes)
}

func hasVoterOnFullDisk(s *Snapshot, v *view) bool {
	if v.entry.bytes == 0 || v.extra.hasRequestedVoters || s.policy.NoBalance {
		return false
	}
	for _, n := range v.voters.slice() {
		if s.nodes[n].isShedding() && v.bytesOn(n) > 0 {
			return true
		}
	}
	return false
}

func planShedding(p *pass, v *view) (*proposal, reason) {
	currentCost, blockedBy := p.snap.costOf(v, v.voters), reasonNoNode
	for _, out := range v.voters.slice() {
		n := &p.snap.nodes[out]
		if !n.isShedding() || v.bytesOn(out) == 0 {
			continue
		}
		q := p.newSearch(v, GoalBalance, out)
		change, why := p.replaceVoterBy(&q, out, fmt.Sprintf("the disk of %s is almost full (%d of %d bytes)",
			n.ID, n.projectedDiskUsed(), n.DiskBytes))
		if change != nil && p.snap.costOf(v, change.voters).compare(currentCost) <= 0 {
			return change, reasonNone
		}
		if change != nil {
			why = reasonNoSpace
		}
		blockedBy = why
	}
	return nil, blockedBy
}
