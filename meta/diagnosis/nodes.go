package diagnosis

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
)

// This file has the rules about nodes, their disks and clocks, and the links between them.

func (c *checker) checkAlarms() {
	raised := func(name string) bool {
		return slices.ContainsFunc(c.cluster.Status.Nodes, func(n *clusterpb.NodeEntry) bool {
			return slices.Contains(n.Alarms, name)
		})
	}
	if raised("CORRUPT") {
		c.add(alarm, onCluster(), "writes are refused: a client has raised the alarm CORRUPT",
			"cairn debug check, then etcdctl alarm disarm")
	}
	if raised("NOSPACE") {
		next := "etcdctl alarm list names the node. Raise its --quota-backend-bytes, " +
			"or delete keys and run etcdctl compact REVISION and etcdctl defrag --cluster. Then etcdctl alarm disarm"
		c.add(alarm, onCluster(), "puts are refused: a store has exceeded its quota (alarm NOSPACE)", next)
	}
}

// checkNodes reports the unreachable members, with one problem per silent rack, and one per reason for the others.
func (c *checker) checkNodes() {
	heardBy := c.reporters(true /* support */)
	var silent []*clusterpb.NodeEntry
	for _, n := range c.cluster.Status.Nodes {
		switch id := n.Node.NodeId; {
		case !isUnreachableMember(n):
		case len(heardBy[id]) > 0:
			c.add(linkBroken, onNodes(id),
				fmt.Sprintf("the node at --host cannot reach %s, which is heard by %s",
					c.names.Node(id), c.names.List(heardBy[id])),
				"check the network between the two: cairn node matrix")
		default:
			silent = append(silent, n)
		}
	}
	for _, rack := range groupBy(silent, rackOf) {
		if name := rackOf(rack[0]); name != "" && len(rack) >= silentRackNodes {
			c.add(nodeUnreachable, onNodes(idsOf(rack)...), fmt.Sprintf("cannot reach %d nodes in %s", len(rack), name),
				"check the power and the switch of the rack first")
			silent = slices.DeleteFunc(silent, func(n *clusterpb.NodeEntry) bool { return rackOf(n) == name })
		}
	}
	for _, nodes := range groupBy(silent, (*clusterpb.NodeEntry).GetError) {
		next := "check the machine and the process. If the process has ended, the last line of its log says why, " +
			"unless it was killed; start it with the same store"
		if nodes[0].Unresponsive {
			next = "check the machine's load and disk. If ps shows the process in state T, continue it with kill -CONT"
		}
		ids := idsOf(nodes)
		if !nodes[0].Unresponsive && !slices.ContainsFunc(c.problems, isNoQuorum) { // no node can join without one
			next += ". To replace a lost machine, add --replace-lost=" + c.names.Node(ids[0]) +
				" to the output of cairn setup --print-join"
		}
		c.add(nodeUnreachable, onNodes(ids...),
			fmt.Sprintf("cannot reach %s: %s", c.names.List(ids), c.names.Expand(nodes[0].Error)), next)
	}
}

func isNoQuorum(p *clusterpb.Problem) bool { return p.Kind == noQuorum }

func isUnreachableMember(n *clusterpb.NodeEntry) bool {
	return !n.Reachable && !liveness.IsFinal(n.Node.State)
}

// rackOf returns the locality of a node down to its rack, such as "zone=b,rack=7", or "" if the node has no rack.
func rackOf(n *clusterpb.NodeEntry) string {
	var tiers []string
	for _, tier := range n.Node.Locality {
		tiers = append(tiers, tier.Key+"="+tier.Value)
		if tier.Key == "rack" {
			return strings.Join(tiers, ",")
		}
	}
	return ""
}

// groupBy returns the items with equal keys together, in the order of the keys.
func groupBy[T any](items []T, key func(T) string) (groups [][]T) {
	byKey := map[string][]T{}
	for _, item := range items {
		k := key(item)
		byKey[k] = append(byKey[k], item)
	}
	for _, k := range slices.Sorted(maps.Keys(byKey)) {
		groups = append(groups, byKey[k])
	}
	return groups
}

func idsOf(nodes []*clusterpb.NodeEntry) (ids []uint64) {
	for _, n := range nodes {
		ids = append(ids, n.Node.NodeId)
	}
	return ids
}

// checkWarnings reports the problems that the nodes have found themselves.
func (c *checker) checkWarnings() {
	for _, n := range c.cluster.Status.Nodes {
		for _, w := range n.Warnings {
			switch id := n.Node.NodeId; w.Kind {
			case base.WarningSymptom: // see checkSymptoms
			case base.WarningUnchecked:
				c.add(unchecked, onNodes(id), c.describeWarning(id, w), w.Next)
			default:
				c.add(nodeWarning, onNodes(id), c.describeWarning(id, w), w.Next)
			}
		}
	}
}

func (c *checker) describeWarning(node uint64, w *clusterpb.Warning) string {
	subject := c.names.Node(node)
	if w.Subject != "" {
		subject = w.Subject + " on " + subject
	}
	return subject + ": " + w.Cause
}

func (c *checker) checkHealth() {
	for _, n := range c.cluster.Members.GetNodes() {
		if liveness.IsFinal(n.Record.State) {
			continue
		}
		id := n.Record.NodeId
		name := c.names.Node(id)
		c.checkPools(id, n.Health.GetLoad())
		if problem, remedy := liveness.FrequentFailovers(n.Health); problem != "" {
			c.add(frequentFailovers, onNodes(id), name+" "+c.names.Expand(problem),
				fmt.Sprintf("%s. The problem ends after %.0f minutes without a failover", remedy,
					liveness.FailoverMemory.Minutes()))
		}
		if slow := n.Health.GetSlow(); slow != "" && c.reachable[id] {
			c.add(nodeSlow, onNodes(id), name+" is slow: "+slow,
				"check its disk and CPU. To take load off it: cairn node drain "+name+
					", and afterwards cairn node uncordon "+name)
		}
	}
}

// checkLinks reports each reachable node that another reachable node does not support, which suggests a broken link
// between the two.
func (c *checker) checkLinks() {
	notHeardBy := c.reporters(false /* support */)
	for _, id := range slices.Sorted(maps.Keys(notHeardBy)) {
		if name := c.names.Node(id); c.reachable[id] {
			c.add(linkBroken, onNodes(id), name+" is not heard by "+c.names.List(notHeardBy[id]),
				"if that lasts, check the network between them and the disk of "+name+": cairn node matrix")
		}
	}
}

// reporters maps each node to the nodes that report supporting it, that is, promising not to replace its leaders. If
// support is false, it maps each node to the nodes that report not supporting it.
func (c *checker) reporters(support bool) map[uint64][]uint64 {
	byNode := map[uint64][]uint64{}
	for _, n := range c.cluster.Status.Nodes {
		for _, e := range n.Supports {
			if e.Promised == support {
				byNode[e.Node] = append(byNode[e.Node], n.Node.NodeId)
			}
		}
	}
	return byNode
}

func (c *checker) checkClocks() {
	readings := map[uint64]int64{}
	for _, n := range c.cluster.Status.Nodes {
		readings[n.Node.NodeId] = n.UnixMicros
	}
	wrong := liveness.WrongClocks(readings, c.cluster.StatusDuration)
	for _, id := range slices.Sorted(maps.Keys(wrong)) {
		direction := "ahead of"
		if wrong[id] < 0 {
			direction = "behind"
		}
		c.add(clockWrong, onNodes(id),
			fmt.Sprintf("the clock of %s is %s %s the others", c.names.Node(id), wrong[id].Abs(), direction),
			"correct the clock with NTP. Until then, the node uses the time on which a majority agrees, if any")
	}
	for _, a := range c.cluster.Status.Ahead {
		aheadBy := time.UnixMicro(a.LeadMicros).Sub(time.UnixMicro(0)).Round(time.Minute)
		c.add(revisionAhead, &clusterpb.ProblemSubjects{Keyspace: a.Keyspace, Ranges: []uint64{a.RangeId}},
			fmt.Sprintf("the revision of r%d is %s ahead of the time (ranges of keyspace %s that are ahead: %d)",
				a.RangeId, aheadBy, a.Keyspace, a.Ranges),
			"check the clocks. Requests and compaction work as before, and the problem ends when the time has caught "+
				"up. To restore a snapshot from before the fault, "+
				fmt.Sprintf("add %d to --bump-revision", a.LeadMicros))
	}
}
