package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"text/tabwriter"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability"
	"github.com/cairndb/cairn/linearizability/splitprobe"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// CutCounts tells what runs with Splits have tested. The numbers of cuts are lower bounds, because the range index may
// skip a descriptor.
type CutCounts struct {
	Runs            int `json:"runs"`
	Operations      int `json:"operations"` // successful operations of the workloads on the group
	Splits          int `json:"splits"`
	AutomaticSplits int `json:"automatic_splits"` // included in Splits
	Merges          int `json:"merges"`
	AutomaticMerges int `json:"automatic_merges"` // included in Merges
	Hits            int `json:"hits"`             // faults that have met the step at which they aimed
	Scans           int `json:"scans"`
	Discarded       int `json:"discarded"` // operations whose results a failover of an async group has discarded
}

// CutTotals has the counts for each kind of group: majority, async, witness or ownership.
type CutTotals map[string]CutCounts

// Add adds other totals to all.
func (all CutTotals) Add(other CutTotals) {
	for kind, o := range other {
		c := all[kind]
		c.Runs, c.Operations = c.Runs+o.Runs, c.Operations+o.Operations
		c.Splits, c.AutomaticSplits = c.Splits+o.Splits, c.AutomaticSplits+o.AutomaticSplits
		c.Merges, c.AutomaticMerges = c.Merges+o.Merges, c.AutomaticMerges+o.AutomaticMerges
		c.Hits, c.Scans, c.Discarded = c.Hits+o.Hits, c.Scans+o.Scans, c.Discarded+o.Discarded
		all[kind] = c
	}
}

// manyRuns is the number of drawn scenarios of one kind among which each rare event occurs.
const manyRuns = 100

// Check returns an error if a kind of group has not split or not merged, so that its runs prove nothing. If drawn is
// set, many runs must also have had automatic cuts, and faults at the steps of cuts.
func (all CutTotals) Check(drawn bool) error {
	for _, kind := range slices.Sorted(maps.Keys(all)) {
		c := all[kind]
		if min(c.Splits, c.Merges) == 0 ||
			drawn && c.Runs >= manyRuns && min(c.AutomaticSplits, c.AutomaticMerges, c.Hits) == 0 {
			return fmt.Errorf("too little has happened to %s groups: %+v", kind, c)
		}
	}
	return nil
}

// String returns a table.
func (all CutTotals) String() string {
	var b strings.Builder
	w := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	fmt.Fprint(w, "GROUP\tRUNS\tOPERATIONS\tSPLITS (AUTOMATIC)\tMERGES (AUTOMATIC)\tFAULTS AT A STEP\tSCANS\tDISCARDED")
	for _, kind := range slices.Sorted(maps.Keys(all)) {
		c := all[kind]
		fmt.Fprintf(w, "\n%s\t%d\t%d\t%d (%d)\t%d (%d)\t%d\t%d\t%d", kind, c.Runs, c.Operations,
			c.Splits, c.AutomaticSplits, c.Merges, c.AutomaticMerges, c.Hits, c.Scans, c.Discarded)
	}
	_ = w.Flush() // a Builder never fails
	return b.String()
}

// Kind returns the kind of the group that is cut, which is its key in CutTotals.
func (s Splits) Kind(t Topology) string {
	switch {
	case s.Async:
		return "async"
	case s.Owners:
		return "ownership"
	case t.HasWitness():
		return "witness"
	}
	return "majority"
}

// countCut counts the cut that has created a shard, unless it is known.
func (t *Cutter) countCut(d *metapb.RangeDescriptor) {
	t.mu.Lock()
	defer t.mu.Unlock()
	origin := d.GetShard().GetOrigin()
	if len(origin.GetFrom()) == 0 || t.ended[shard.ID(origin.From[0].Id)] {
		return
	}
	t.ended[shard.ID(origin.From[0].Id)] = true
	total, automatic := &t.counts.Splits, &t.counts.AutomaticSplits
	if len(origin.From) > 1 {
		total, automatic = &t.counts.Merges, &t.counts.AutomaticMerges
	}
	*total++
	if !strings.Contains(origin.Reason, "operator") {
		*automatic++
	}
}

// ReviewHistory counts the operations on the group. In an async group, it marks those as failed whose results a
// failover has discarded. All other operations must be linearizable.
func (t *Cutter) ReviewHistory(ops []*linearizability.Op) {
	t.withJournal(func(j *splitprobe.Journal) {
		for _, op := range ops {
			resp, ok := op.Response.(interface{ GetHeader() *pb.ResponseHeader })
			if !ok || base.KeyspaceID(op.Keyspace) != t.id {
				continue
			}
			header, id := resp.GetHeader(), goclient.ShardOf(FirstKey(op.Request), len(t.cluster.Group.Shards))
			at := shard.Position{Epoch: shard.Epoch(header.RaftTerm), Offset: uint64(header.Revision)}
			if t.Async && j.Discarded(t.point(bucketPrefix(id)), at) {
				op.Outcome, op.Response, op.Err = linearizability.Failed, nil, "discarded by a failover"
				t.counts.Discarded++
			} else {
				t.counts.Operations++
			}
		}
	})
}

// CheckSettled returns an error unless the cluster, the client's map and the storages agree on a set of settled shards.
func (t *Cutter) CheckSettled(ctx context.Context) error {
	c := t.cluster
	st, err := c.Status(ctx, 0 /* node */)
	if err != nil {
		return err
	}
	names := map[uint64]string{}
	for id, i := range c.NodeIndexes(st) {
		if i >= 0 && i < c.Len() {
			names[id] = c.Nodes[i].Name
		}
	}
	t.withJournal(func(j *splitprobe.Journal) { err = checkShards(DescriptorsOf(st, t.id), t.routes.All(), names, j) })
	return err
}

// checkShards checks that shards, in the order of their keys, cover each key once, are settled, have a leader, and have
// these routes. It also checks that no storage has any other copy. names has the name of each node, by its ID.
func checkShards(
	shards []*metapb.RangeDescriptor, routes []goclient.ShardRoute, names map[uint64]string, j *splitprobe.Journal,
) error {
	end, assigned := "", map[string][]shard.ID{}
	for i, d := range shards {
		id, span, leader := shardOf(d), spanOf(d), d.ShardLeader
		switch {
		case span.Start != end || (span.End == "") != (i == len(shards)-1):
			return fmt.Errorf("the spans do not tile the keys: shard %d, number %d of %d, has [%q, %q) after %q",
				id, i+1, len(shards), span.Start, span.End, end)
		case d.Shard.GetUnsettled():
			return fmt.Errorf("shard %d is not settled: %v", id, d)
		case leader.GetClosed() || !j.HasLed(names[leader.GetNodeId()], id, shard.Epoch(leader.GetEpoch())):
			return fmt.Errorf("no storage leads shard %d: %v", id, d)
		case len(routes) != len(shards) || routes[i].ID != id || routes[i].Span != span:
			return fmt.Errorf("the client's map differs at shard %d: %+v", id, routes)
		}
		end = span.End
		for _, r := range d.Replicas {
			if r.Kind != desc.Witness {
				assigned[names[r.NodeId]] = append(assigned[names[r.NodeId]], id)
			}
		}
	}
	if len(shards) == 0 {
		return errors.New("the group has no shards")
	}
	for _, name := range slices.Sorted(maps.Values(names)) {
		if err := j.CheckCopies(name, assigned[name]); err != nil {
			return err
		}
	}
	return nil
}

// Totals returns what this run has tested so far.
func (t *Cutter) Totals() CutTotals {
	t.mu.Lock()
	defer t.mu.Unlock()
	counts := t.counts
	counts.Runs = 1
	return CutTotals{t.Kind(t.cluster.Config.Topology): counts}
}

// FinalConditions returns the checks that shards still split and merge after the last fault. They must run in order.
func (t *Cutter) FinalConditions(rand *base.Rand) []Condition {
	conditions := []Condition{
		{"the limits can be reset", func(ctx context.Context) error { return t.setLimits(ctx, rand, highLimits) }},
		{"a shard splits without faults", func(ctx context.Context) error { return t.complete(ctx, rand, false) }},
		{"shards merge without faults", func(ctx context.Context) error { return t.complete(ctx, rand, true) }},
		{"shards settle", t.CheckSettled},
	}
	if t.scanner != nil {
		scan := func(ctx context.Context) error { return t.scanner.scan(ctx, rand) }
		conditions = append(conditions, Condition{"a scan succeeds without faults", scan})
	}
	return conditions
}

// CheckLeaders returns the violations in the output of the probes, if the cluster has any.
func (c *Cluster) CheckLeaders() (found []linearizability.Violation) {
	if !c.Config.hasProbes() {
		return nil
	}
	j := splitprobe.NewJournal()
	j.FixedShards = !c.Config.Splits.Enabled()
	for _, n := range c.DatabaseNodes() {
		lines, err := readLines(n.Database().Log, n.probeStart)
		if err != nil && !errors.Is(err, os.ErrNotExist) { // the spare node may never have run
			found = append(found, linearizability.Violation{Checker: "harness", What: err.Error()})
		}
		j.Read(n.Name, string(lines))
	}
	return append(found, j.Check()...)
}
