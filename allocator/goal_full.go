package allocator

import "fmt"

// A node whose disk is almost full sheds replicas before anything else is balanced, whatever its share. It receives
// nothing above DiskFull and sheds above diskShedding, so that replicas do not return at once. Its disk usage is the
// last report, corrected by what has arrived and left since: disks report freed space late.

// diskShedding is the share of a disk above which its node sheds replicas.
const diskShedding = 0.97

// used returns the disk usage after all decisions in flight.
func (n *node) used() int64 { return n.DiskUsed + n.sum[dimBytes] - n.bytesAtReport }

// isShedding reports whether the node sheds replicas.
func (n *node) isShedding() bool {
	return n.DiskBytes > 0 && n.State == Active && float64(n.used()) > diskShedding*float64(n.DiskBytes)
}

func wantsRoom(s *Snapshot, v *view) bool {
	if v.e.bytes == 0 || v.x.hasRequest || s.policy.NoBalance {
		return false
	}
	for _, n := range v.voters.slice() {
		if s.nodes[n].isShedding() {
			return true
		}
	}
	return false
}

func planRoom(p *pass, v *view) (*proposal, reason) {
	now, because := p.s.costOf(v, v.voters), reasonNoNode
	for _, out := range v.voters.slice() {
		n := &p.s.nodes[out]
		if !n.isShedding() {
			continue
		}
		q := search{v: v, goal: GoalBalance, keep: v.voters.without(out), violations: now.violations}
		x, w := p.swapFor(&q, out, fmt.Sprintf("the disk of %s is almost full (%d of %d bytes)",
			n.ID, n.used(), n.DiskBytes))
		if x != nil && p.s.costOf(v, x.voters).compare(now) <= 0 {
			return x, reasonNone
		}
		if x != nil {
			w = reasonNoSpace
		}
		because = w
	}
	return nil, because
}
