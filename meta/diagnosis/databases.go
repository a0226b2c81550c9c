package diagnosis

import (
	"fmt"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/shards/backup"
)

// This file has the rules about shard groups, and the databases that store them.

// checkRestoredGroups reports the groups that wait for the rediscovery of their copies.
func (c *checker) checkRestoredGroups() {
	for _, k := range c.cluster.Records.Keyspaces {
		if k.Rediscovery != nil {
			c.add(noLeader, &clusterpb.ProblemSubjects{Keyspace: k.Name},
				k.Name+" was restored, and serves no clients until its copies are rediscovered",
				"let all its machines join, and then run cairn shard-group rediscover "+k.Name)
		}
	}
}

func (c *checker) checkDatabases() {
	isDetached := map[uint64]bool{}
	for _, g := range c.cluster.Status.ShardGroups {
		group := g.Record.GetName()
		var detached []*clusterpb.AgentStatus
		for _, a := range g.Agents {
			c.checkBackups(a)
			for _, id := range a.HotShards {
				name := shardName(group, id)
				c.add(shardHot, onCopy(a, id), name+" is hot, and splits cannot spread its load",
					"cairn shard why "+name+" shows its keys. Cache or spread their requests, or raise split_load")
			}
			if a.Problem != "" && c.reachable[a.NodeId] {
				detached = append(detached, a)
				isDetached[a.NodeId] = true
			}
		}
		reasonOf := func(a *clusterpb.AgentStatus) string { return a.Problem + a.Refusal }
		for _, agents := range groupBy(detached, reasonOf) {
			c.addDetached(group, agents)
		}
	}
	for _, n := range c.cluster.Status.Nodes {
		if id, problem := n.Node.NodeId, n.Report.GetProblem(); problem != "" && !isDetached[id] {
			c.add(databaseUnhealthy, onNodes(id),
				fmt.Sprintf("the database on %s is not healthy: %s", c.names.Node(id), problem),
				"read the warnings of its copies in this list, or the log of the database")
		}
	}
}

// addDetached reports agents that have the same reason for not answering.
func (c *checker) addDetached(group string, agents []*clusterpb.AgentStatus) {
	subjects := &clusterpb.ProblemSubjects{Keyspace: group}
	for _, a := range agents {
		subjects.Nodes = append(subjects.Nodes, a.NodeId)
	}
	nodes := c.names.List(subjects.Nodes)
	cause := fmt.Sprintf("the database of %s is not attached on %s", group, nodes)
	switch a := agents[0]; {
	case !a.Detached:
		c.add(databaseDetached, subjects,
			fmt.Sprintf("the database of %s does not answer on %s: %s", group, nodes, a.Problem),
			"read the logs of the database and of its agent there, and check their disks")
	case a.Refusal != "":
		c.add(databaseDetached, subjects, cause+": "+a.Refusal, "remove that cause. The node then attaches it again")
	default:
		c.add(databaseDetached, subjects, cause+", although Cairn runs there",
			"start the database there. If it runs, check that it listens on the socket in --agent")
	}
}

// checkBackups reports the problems of one node's backups and archives.
func (c *checker) checkBackups(a *clusterpb.AgentStatus) {
	const logPilesUp = ". Until the log is archived, it cannot be restored, and fills the disk"
	for _, p := range a.BackupProblems {
		name, node, others := shardName(a.Group, p.Shard), c.names.Node(a.NodeId), ""
		if p.Shards > 1 {
			others = fmt.Sprintf(" (and %d more)", p.Shards-1)
		}
		cause := fmt.Sprintf("%s%s on %s: %s", name, others, node, oneLine(p.Cause))
		check := "check the repository from " + node
		switch subjects := onCopy(a, p.Shard); p.Kind {
		case backup.Failed:
			c.add(backupFailed, subjects, cause, check+", then cairn shard backup create "+name+" --wait")
		case backup.Damaged:
			c.add(backupFailed, subjects, cause, "if the leader is damaged, run cairn shard transfer "+name+
				"; then cairn shard backup create "+name+" --wait")
		case backup.Overdue:
			c.add(backupOverdue, subjects, cause,
				"cairn events --kind backup --shard "+name+" shows whether backups hang, fail or are interrupted. "+
					"To catch up: cairn shard backup create "+name+" --wait")
		case backup.ArchiveLagging:
			c.add(archiveLagging, subjects, cause, check+logPilesUp)
		default:
			c.add(archiveFailing, subjects, cause, check+logPilesUp)
		}
	}
}

func oneLine(text string) string { return strings.ReplaceAll(text, "\n", "; ") }

func onCopy(a *clusterpb.AgentStatus, shard uint32) *clusterpb.ProblemSubjects {
	return &clusterpb.ProblemSubjects{Nodes: []uint64{a.NodeId}, Keyspace: a.Group, Shards: []uint32{shard}}
}

// checkCopies reports the warnings of the databases, for example that a database's own disk is full.
func (c *checker) checkCopies() {
	for _, g := range c.cluster.Status.ShardGroups {
		for _, a := range g.Agents {
			for _, w := range a.Warnings {
				cause, next := c.describeWarning(a.NodeId, w), w.Next
				if w.Kind == base.WarningFailoverWaits { // the other kinds may quote a database
					cause, next = c.names.Expand(cause), c.names.Expand(next)
				}
				subjects := &clusterpb.ProblemSubjects{Nodes: []uint64{a.NodeId}, Keyspace: a.Group}
				c.add(copyWarning, subjects, cause, next)
			}
		}
	}
}
