// Package diagnosis decides what is wrong with a cluster. Problems is a pure function from a Cluster, which
// node/inspect assembles, to the list that cairn status, the REST API, the console and the metric cairn_problems show.
//
// An empty list means that the cluster is well. So a rule whose input is missing must not stay silent: it reports a
// problem of the kind unchecked, unless another problem already explains the gap.
package diagnosis

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Cluster is what one node has found out about its cluster. It is not a consistent snapshot.
type Cluster struct {
	// Status has the answers of the nodes, and the state of the shard groups.
	Status *clusterpb.StatusResponse
	// StatusDuration is the time within which the nodes have answered, and so have read their clocks.
	StatusDuration time.Duration
	// Ranges has the ranges as their replicas report them. It is empty unless the nodes were asked about replicas.
	Ranges []*clusterpb.RangeEntry
	// Members has the health of the nodes according to the leader of `sys`. It is nil if it is unknown.
	Members *clusterpb.ListNodesResponse
	// Records is empty if the records were not read.
	Records Records
	// Verdicts is from the schedulers, or from JudgeReplicas. A range without a verdict counts as unknown.
	Verdicts *kvpb.Verdicts
	// Gaps lists what should have been read, but could not be.
	Gaps []Gap

	inferred bool // see Infer
}

// Records is what the cluster stores about itself, in `sys` and in the index.
type Records struct {
	Read       bool // false if the records could not be read
	Keyspaces  []*metapb.KeyspaceRecord
	Policies   []*metapb.PolicyRecord
	Operations []*metapb.Operation
	Documents  []*metapb.Document
	Drills     []*metapb.DrillRecord
	Ranges     []*metapb.RangeDescriptor // without the ranges of dropped keyspaces; empty unless the index was read
}

// Gap is a part of the cluster that could not be checked.
type Gap struct {
	Unchecked string // a plural, such as "rollouts"
	Reason    string
}

// UnreadRecords returns the gap of a Cluster without Records.
func UnreadRecords(reason string) Gap {
	return Gap{Unchecked: "placement, rollouts and settings", Reason: reason}
}

// checker applies the rules to one cluster, and collects their problems.
type checker struct {
	cluster   *Cluster
	names     Names
	reachable map[uint64]bool
	scopes    []scope
	problems  []*clusterpb.Problem
}

// Problems returns the problems of a cluster: the broken promises first, and then their possible causes. It does not
// modify the cluster.
func Problems(cluster *Cluster) []*clusterpb.Problem {
	c := &checker{cluster: cluster, names: namesOf(cluster), reachable: reachableNodes(cluster.Status)}
	c.scopes = scopesOf(cluster)
	c.checkQuorum()
	c.checkRestoredGroups()
	for _, check := range []func(scope){c.checkOutages, c.checkRedundancy, c.checkInSyncSets, c.checkAccounted} {
		for _, s := range c.scopes {
			check(s)
		}
	}
	c.checkAlarms()
	c.checkNodes()
	c.checkWarnings()
	c.checkDatabases()
	c.checkHealth()
	c.checkLinks()
	c.checkClocks()
	c.checkLocalities()
	c.checkCopies()
	for _, s := range c.scopes {
		c.checkStuck(s)
	}
	c.checkRollouts()
	c.checkSettings()
	c.checkDrills()
	c.checkGaps()
	c.checkSymptoms()
	return c.problems
}

func reachableNodes(status *clusterpb.StatusResponse) map[uint64]bool {
	reachable := map[uint64]bool{}
	for _, n := range status.Nodes {
		reachable[n.Node.NodeId] = n.Reachable
	}
	return reachable
}

// add records a problem. next is the operator's next step.
func (c *checker) add(kind clusterpb.ProblemKind, subjects *clusterpb.ProblemSubjects, cause, next string) {
	subjects.Shards = subjects.Shards[:min(len(subjects.Shards), maxSubjects)]
	subjects.Ranges = subjects.Ranges[:min(len(subjects.Ranges), maxSubjects)]
	c.problems = append(c.problems, &clusterpb.Problem{Kind: kind, Subjects: subjects, Cause: cause, Next: next})
}

func onNodes(ids ...uint64) *clusterpb.ProblemSubjects { return &clusterpb.ProblemSubjects{Nodes: ids} }

func onCluster() *clusterpb.ProblemSubjects { return &clusterpb.ProblemSubjects{} }

// checkGaps reports what could not be checked.
func (c *checker) checkGaps() {
	const askAgain = "ask again, or ask another node with --host"
	if c.cluster.Members == nil {
		c.add(unchecked, onCluster(), "the health of the nodes and their disks is unknown", askAgain)
	}
	for _, gap := range c.cluster.Gaps {
		c.add(unchecked, onCluster(), gap.Unchecked+" were not checked: "+c.names.Expand(gap.Reason), askAgain)
	}
}

// checkSymptoms is the last rule. It reports whatever is visibly wrong, without a cause.
func (c *checker) checkSymptoms() {
	// An unreachable member breaks links and elections, and checkNodes has reported it.
	explained := slices.ContainsFunc(c.cluster.Status.Nodes, isUnreachableMember)
	for _, n := range c.cluster.Status.Nodes {
		id, state := n.Node.NodeId, n.Node.State
		inService := state == metapb.NodeState_NODE_STATE_ACTIVE || state == metapb.NodeState_NODE_STATE_LEAVING
		if n.Reachable && !inService {
			cause := fmt.Sprintf("%s answers, but its state is %s", c.names.Node(id), enumName("NODE_STATE_", state))
			if reason := n.Node.Reason; reason != "" {
				cause += ": " + c.names.Expand(reason)
			}
			c.add(nodeNotActive, onNodes(id), cause,
				"if it has just started, ask again; otherwise see cairn node ls, and read its log")
		}
		for _, w := range n.Warnings {
			if w.Kind == base.WarningSymptom && !explained {
				c.add(symptom, onNodes(id), c.describeWarning(id, w), w.Next)
			}
		}
	}
}
