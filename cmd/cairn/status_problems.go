package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/shards/backup"
)

const (
	// fullDiskPercent is the disk usage at which cairn status reports a problem. It is well below 100, because the last
	// heartbeat of a node that ran out of space may show a much lower usage.
	fullDiskPercent = 80
	// shownProblems limits the problems in the table. The JSON output lists all problems.
	shownProblems = 10
	// maxInspectedShards limits the number of shards for which cairn status asks the databases for their warnings. For
	// the groups that exceed the limit, it shows the warnings that the nodes have read last.
	maxInspectedShards = 32
)

// problemView is something that needs an operator. The texts are for people, and may change.
type problemView struct {
	Cause string `json:"cause"`
	Next  string `json:"next"`
}

// diagnosis derives problems from the responses that cairn status collects.
type diagnosis struct {
	status         *clusterpb.StatusResponse
	members        *clusterpb.ListNodesResponse    // nil: unknown
	ranges         []*clusterpb.RangeEntry         // empty: unknown
	shards         []*clusterpb.ListShardsResponse // from listSmallGroups
	statusDuration time.Duration                   // duration of the status request

	names     *cli.Directory
	reachable map[uint64]bool
	problems  []problemView
}

// diagnose returns the problems, the worst first.
func (d diagnosis) diagnose() []problemView {
	d.names, d.reachable = cli.StatusNames(d.status), map[uint64]bool{}
	for _, n := range d.status.Nodes {
		d.reachable[n.Node.NodeId] = n.Reachable
	}
	d.checkQuorum()
	d.checkAlarms()
	d.checkNodes()
	d.checkWarnings()
	d.checkDatabases()
	d.checkHealth()
	d.checkLinks()
	d.checkClocks()
	d.checkCopies()
	d.checkSymptoms()
	return d.problems
}

// add records a problem. next is the operator's next step, and format describes the cause.
func (d *diagnosis) add(next, format string, args ...any) {
	d.problems = append(d.problems, problemView{Cause: fmt.Sprintf(format, args...), Next: next})
}

func (d *diagnosis) checkQuorum() {
	lost, missing := 0, map[uint64]bool{}
	for _, r := range d.ranges {
		var up, down []uint64
		for _, replica := range r.Replicas {
			if _, votes := desc.Votes(replica.Role); votes && d.reachable[replica.Node] {
				up = append(up, replica.Node)
			} else if votes {
				down = append(down, replica.Node)
			}
		}
		if len(down) > 0 && len(up) <= len(down) && !d.reachable[r.LeaderNode] {
			lost++
			for _, id := range down {
				missing[id] = true
			}
		}
	}
	if lost > 0 {
		d.add("start these nodes or repair the network. Only if their disks are gone for good: cairn recover --help",
			"no quorum for %d of %d ranges and shards without %s",
			lost, len(d.ranges), d.names.List(slices.Sorted(maps.Keys(missing))))
	} else if d.members != nil && d.members.ToldBy == 0 {
		d.add("if it has just started, ask again; otherwise ask another node with --host",
			"the node at --host has no recent health data, so STATE may be out of date")
	}
}

func (d *diagnosis) checkAlarms() {
	raised := func(alarm string) bool {
		return slices.ContainsFunc(d.status.Nodes, func(n *clusterpb.NodeEntry) bool {
			return slices.Contains(n.Alarms, alarm)
		})
	}
	if raised("CORRUPT") {
		d.add("cairn debug check, then etcdctl alarm disarm",
			"writes are refused: a client has raised the alarm CORRUPT")
	}
	if raised("NOSPACE") {
		next := "etcdctl alarm list names the node. Raise its --quota-backend-bytes, " +
			"or delete keys and run etcdctl compact REVISION and etcdctl defrag --cluster. Then etcdctl alarm disarm"
		d.add(next, "puts are refused: a store has exceeded its quota (alarm NOSPACE)")
	}
}

// checkNodes reports the unreachable members, with one problem per reason.
func (d *diagnosis) checkNodes() {
	heardBy := d.reporters(true /* support */)
	byReason := map[string][]uint64{}
	for _, n := range d.status.Nodes {
		switch id := n.Node.NodeId; {
		case n.Reachable || liveness.IsFinal(n.Node.State):
		case len(heardBy[id]) > 0:
			d.add("check the network between the two: cairn node matrix",
				"the node at --host cannot reach %s, which is heard by %s", d.names.Name(id), d.names.List(heardBy[id]))
		default:
			byReason[n.Error] = append(byReason[n.Error], id)
		}
	}
	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		next := "check the machine and the process. If the process has ended, the last line of its log says why, " +
			"unless it was killed; start it with the same store"
		if strings.HasPrefix(reason, "accepts connections") { // see membership.ExplainUnreachable
			next = "check the machine's load and disk. If ps shows the process in state T, continue it with kill -CONT"
		}
		d.add(next, "cannot reach %s: %s", d.names.List(byReason[reason]), d.names.WithNames(reason))
	}
}

// checkWarnings reports the problems that the nodes have found themselves.
func (d *diagnosis) checkWarnings() {
	for _, n := range d.status.Nodes {
		for _, w := range n.Warnings {
			if w.Kind != base.WarningSymptom {
				d.addWarning(n.Node.NodeId, w)
			}
		}
	}
}

func (d *diagnosis) addWarning(node uint64, w *clusterpb.Warning) {
	subject := d.names.Name(node)
	if w.Subject != "" {
		subject = w.Subject + " on " + subject
	}
	d.add(w.Next, "%s: %s", subject, w.Cause)
}

func (d *diagnosis) checkDatabases() {
	heardBy := d.reporters(true /* support */)
	for _, g := range d.status.ShardGroups {
		v := toGroupStatusView(g)
		if v.Leaderless > 0 {
			next := "cairn shard ls " + v.Name + ", then cairn shard show for one of them"
			for _, a := range v.Agents {
				if others := heardBy[a.Node]; !d.reachable[a.Node] && len(others) > 0 {
					next = fmt.Sprintf("%s may lead them: ask %s with --host",
						d.names.Name(a.Node), d.names.Name(others[0]))
				}
			}
			d.add(next, "no reachable leader for %d of %d shards of %s", v.Leaderless, v.Shards, v.Name)
		}
		d.checkInSync(v)
		for _, a := range g.Agents {
			d.checkBackups(a)
			for _, id := range a.HotShards {
				name := cli.ShardName(v.Name, id)
				d.add("cairn shard why "+name+" shows its keys. Cache or spread their requests, or raise split_load",
					"%s is hot, and splits cannot spread its load", name)
			}
		}
		var detached []uint64
		for _, a := range v.Agents {
			if a.Problem != "" && d.reachable[a.Node] {
				detached = append(detached, a.Node)
			}
		}
		if len(detached) > 0 {
			d.add(
				"start the database there. If it runs, check that it listens on the socket in --agent, "+
					"and whether it refuses the node: cairn events --kind refused,agent-detached",
				"the database of %s is not attached on %s, although Cairn runs there", v.Name, d.names.List(detached))
		}
	}
	for _, n := range d.status.Nodes {
		if problem := n.Report.GetProblem(); problem != "" && !d.isDetached(n.Node.NodeId) {
			d.add("read the warnings of its copies (cairn shard show), or the log of the database",
				"the database on %s is not healthy: %s", d.names.Name(n.Node.NodeId), problem)
		}
	}
}

// checkInSync reports the shards of a group that are less safe than their number of voters suggests.
func (d *diagnosis) checkInSync(v groupStatusView) {
	add := func(n uint32, cause, next string) {
		if n > 0 {
			d.add(next, "%s for %d of %d shards of %s", cause, n, v.Shards, v.Name)
		}
	}
	inspect := "cairn shard ls " + v.Name + " marks the copies that are out"
	add(v.Blocked, "writes wait, because fewer than min_copies copies answer",
		"start the missing copies, or accept fewer: cairn policy set --keyspace "+v.Name+" min_copies=1")
	add(v.Alone, "only one copy is in sync", "do not stop that copy, because no other can take over. "+inspect)
	add(v.OutOfSync-min(v.OutOfSync, v.Alone), "a copy is not in sync", inspect)
	add(v.SharedZone, "a witness shares its zone with a copy",
		"one failure could stop both. Start a node in a zone without a copy, and check witness_constraints")
}

// checkBackups reports the problems of one node's backups and archives.
func (d *diagnosis) checkBackups(a *clusterpb.AgentStatus) {
	for _, p := range a.BackupProblems {
		name, node, others := cli.ShardName(a.Group, p.Shard), d.names.Name(a.NodeId), ""
		if p.Shards > 1 {
			others = fmt.Sprintf(" (and %d more)", p.Shards-1)
		}
		next := "check the repository from " + node
		switch p.Kind {
		case backup.Failed:
			next += ", then cairn shard backup create " + name + " --wait"
		case backup.Overdue:
			next = "cairn events --kind backup --shard " + name + " shows whether backups hang, fail or are interrupted"
		default:
			next += ". Until the log is archived, it cannot be restored, and fills the disk"
		}
		d.add(next, "%s%s on %s: %s", name, others, node, oneLine(p.Cause))
	}
}

func (d *diagnosis) isDetached(node uint64) bool {
	return slices.ContainsFunc(d.status.ShardGroups, func(g *clusterpb.ShardGroupStatus) bool {
		return slices.ContainsFunc(g.Agents, func(a *clusterpb.AgentStatus) bool {
			return a.NodeId == node && a.Problem != ""
		})
	})
}

func (d *diagnosis) checkHealth() {
	for _, n := range d.members.GetNodes() {
		if liveness.IsFinal(n.Record.State) {
			continue
		}
		name := d.names.Name(n.Record.NodeId)
		if l := n.Health.GetLoad(); l.GetDiskBytes() > 0 && l.DiskUsed*100/l.DiskBytes >= fullDiskPercent {
			d.add("free space on it, before writes are refused",
				"the disk of %s was %d%% full at its last heartbeat", name, l.DiskUsed*100/l.DiskBytes)
		}
		if problem, remedy := liveness.FrequentFailovers(n.Health); problem != "" {
			d.add(remedy, "%s %s", name, d.names.WithNames(problem))
		}
		if slow := n.Health.GetSlow(); slow != "" && d.reachable[n.Record.NodeId] {
			d.add("check its disk and CPU. To take load off it: cairn node drain "+name, "%s is slow: %s", name, slow)
		}
	}
}

// checkLinks reports each reachable node that another reachable node does not support, which suggests a broken link
// between the two.
func (d *diagnosis) checkLinks() {
	notHeardBy := d.reporters(false /* support */)
	for _, id := range slices.Sorted(maps.Keys(notHeardBy)) {
		if name := d.names.Name(id); d.reachable[id] {
			d.add("if that lasts, check the network between them and the disk of "+name+": cairn node matrix",
				"%s is not heard by %s", name, d.names.List(notHeardBy[id]))
		}
	}
}

// reporters maps each node to the nodes that report supporting it, that is, promising not to replace its leaders. If
// support is false, it maps each node to the nodes that report not supporting it.
func (d *diagnosis) reporters(support bool) map[uint64][]uint64 {
	byNode := map[uint64][]uint64{}
	for _, n := range d.status.Nodes {
		for _, e := range n.Supports {
			if e.Promised == support {
				byNode[e.Node] = append(byNode[e.Node], n.Node.NodeId)
			}
		}
	}
	return byNode
}

func (d *diagnosis) checkClocks() {
	readings := map[uint64]int64{}
	for _, n := range d.status.Nodes {
		readings[n.Node.NodeId] = n.UnixMicros
	}
	wrong := liveness.WrongClocks(readings, d.statusDuration)
	for _, id := range slices.Sorted(maps.Keys(wrong)) {
		direction := "ahead of"
		if wrong[id] < 0 {
			direction = "behind"
		}
		d.add("correct the clock with NTP. Until then, the node uses the time on which a majority agrees, if any",
			"the clock of %s is %s %s the others", d.names.Name(id), wrong[id].Abs(), direction)
	}
	for _, a := range d.status.Ahead {
		aheadBy := time.UnixMicro(a.LeadMicros).Sub(time.UnixMicro(0)).Round(time.Minute)
		d.add("check the clocks. Requests and compaction work as before. To restore a snapshot from before the fault, "+
			fmt.Sprintf("add %d to --bump-revision", a.LeadMicros),
			"the revision of r%d is %s ahead of the time (ranges of keyspace %s that are ahead: %d)",
			a.RangeId, aheadBy, a.Keyspace, a.Ranges)
	}
}

// checkCopies reports the warnings of the databases, for example that a database's own disk is full.
func (d *diagnosis) checkCopies() {
	listed := map[string]bool{}
	for _, list := range d.shards {
		listed[list.Group.GetRecord().GetName()] = true
		for _, st := range list.GetShards() {
			name := fmt.Sprintf("%s/%d", list.Group.GetRecord().GetName(), st.Shard)
			for _, c := range st.Copies {
				for _, warning := range c.Warnings {
					d.add("cairn shard show "+name, "%s on %s: %s", name, d.names.Name(c.NodeId), warning)
				}
			}
		}
	}
	for _, g := range d.status.ShardGroups {
		for _, a := range g.Agents {
			for _, w := range a.Warnings {
				if w.Kind != base.WarningStorage || !listed[a.Group] {
					d.addWarning(a.NodeId, w)
				}
			}
		}
	}
}

// checkSymptoms is the last rule. It reports whatever is visibly wrong or could not be checked, without a cause.
func (d *diagnosis) checkSymptoms() {
	explained := hasUnreachableMember(d.status) // that breaks links and elections, and checkNodes has reported it
	if d.members == nil {
		d.add("ask again, or ask another node with --host", "the health of the nodes and their disks is unknown")
	}
	for _, n := range d.status.Nodes {
		name, state := d.names.Name(n.Node.NodeId), n.Node.State
		inService := state == metapb.NodeState_NODE_STATE_ACTIVE || state == metapb.NodeState_NODE_STATE_LEAVING
		if n.Reachable && !inService {
			d.add("if it has just started, ask again; otherwise see cairn node ls, and read its log",
				"%s answers, but its state is %s", name, enumString("NODE_STATE_", state.String()))
		}
		for _, w := range n.Warnings {
			if w.Kind == base.WarningSymptom && !explained {
				d.addWarning(n.Node.NodeId, w)
			}
		}
	}
}

func hasUnreachableMember(status *clusterpb.StatusResponse) bool {
	return slices.ContainsFunc(status.GetNodes(), func(n *clusterpb.NodeEntry) bool {
		return !n.Reachable && !liveness.IsFinal(n.Node.GetState())
	})
}

func (p printer) problems(problems []problemView) error {
	var b strings.Builder
	for _, problem := range problems[:min(len(problems), shownProblems)] {
		fmt.Fprintf(&b, "PROBLEM: %s\n  next: %s\n", problem.Cause, problem.Next)
	}
	if more := len(problems) - shownProblems; more > 0 {
		fmt.Fprintf(&b, "%d more: list all problems with -o json\n", more)
	}
	_, err := fmt.Fprint(p.Writer, "\n",
		cmp.Or(b.String(), "No problems found with nodes, links, disks, clocks, databases or alarms.\n"))
	return err
}
