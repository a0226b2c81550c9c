package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// Topology gives the shard group a witness. The zero value means three equal copies.
//
// Each zone is a site. The sites z1 and z2 hold equally many copies, and the nodes of z3 are plain "cairn start". So
// three nodes run 2+1, five nodes run 2+2+1, and further nodes are spares to which replicas can move.
type Topology struct {
	Copies    int `json:"copies"` // 2 or 4
	MinCopies int `json:"min_copies,omitempty"`
	Observers int `json:"observers,omitempty"` // they run on the last nodes, in a fourth site
	// Convertible runs the database in z3 too. The group is created with three copies, and is then converted.
	Convertible bool `json:"convertible,omitempty"`
}

// Capabilities that depend on the topology.
const (
	Witnesses   Capability = "witnesses"
	EqualCopies Capability = "equal-copies" // there is no witness, so any node can replace any other
	Convertible Capability = "convertible"
	MinCopies   Capability = "min-copies" // a write needs all copies
)

const (
	// FirstSite and SecondSite are the zones with the voting copies.
	FirstSite, SecondSite = "z1", "z2"
	// WitnessSite is the zone of the witness.
	WitnessSite, observerSite = "z3", "z4"
	// topologyShards is the number of shards of shardkv in a Topology: enough that a fault hits leaders and standbys.
	topologyShards = 3
)

// Validate returns an error unless the topology fits a cluster.
func (t Topology) Validate(nodes int, database Database) error {
	switch {
	case t == Topology{}:
	case database == "":
		return errors.New("a topology needs a database")
	case t.Copies != 2 && t.Copies != 4, t.MinCopies < 0, t.MinCopies > t.Copies, t.Observers < 0:
		return errors.New("a topology has 2 or 4 copies, and min_copies is at most that")
	case nodes < t.Replicas():
		return fmt.Errorf("the topology needs %d nodes", t.Replicas())
	case t.Convertible && (t.Copies != 2 || t.MinCopies > 0):
		return errors.New("a convertible topology has 2 copies, and no min_copies")
	}
	return nil
}

// MissingCapabilities returns the capabilities that a cluster with this topology lacks, with the reasons.
func (t Topology) MissingCapabilities() map[Capability]string {
	missing := map[Capability]string{Witnesses: "needs a topology with a witness"}
	if t.HasWitness() {
		missing = map[Capability]string{EqualCopies: "needs a topology without a witness"}
	}
	if !t.Convertible {
		missing[Convertible] = "needs a convertible topology"
	}
	if !t.NeedsAllCopies() {
		missing[MinCopies] = "needs a min_copies that equals the number of copies"
	}
	return missing
}

// HasWitness reports whether the group has a witness. The zero Topology has none.
func (t Topology) HasWitness() bool { return t.Copies > 0 }

// NeedsAllCopies reports whether min_copies stops the writes as soon as one copy is lost.
func (t Topology) NeedsAllCopies() bool { return t.HasWitness() && t.MinCopies == t.Copies }

// Replicas returns the number of replicas of a shard, including its witness and its observers.
func (t Topology) Replicas() int { return t.Copies + 1 + t.Observers }

// Zone returns the zone of the node with an index.
func (c *Cluster) Zone(i int) string {
	if cfg := &c.Config; i < cfg.Nodes && i >= cfg.Nodes-cfg.Topology.Observers {
		return observerSite
	}
	return fmt.Sprint("z", i%Zones+1)
}

// NodesIn returns the indexes of the nodes in some zones.
func (c *Cluster) NodesIn(names ...string) []int {
	return slices.DeleteFunc(NodesExcept(c.Len(), nil), func(i int) bool { return !slices.Contains(names, c.Zone(i)) })
}

// DatabaseNodes returns the nodes that run the database, including the spare node.
func (c *Cluster) DatabaseNodes() []*Node {
	t := c.Config.Topology
	return slices.DeleteFunc(slices.Clone(c.allNodes()), func(n *Node) bool {
		return t.HasWitness() && !t.Convertible && c.Zone(n.Index) == WitnessSite
	})
}

// createByCommand creates the group as an operator would. It gives constraints only if the nodes leave a choice.
func (c *Cluster) createByCommand(ctx context.Context, shards int) error {
	t, r := c.Config.Topology, base.NewRand(1)
	line := fmt.Sprintf("shard-group create %s --shards %d", GroupName, shards)
	if s := c.Config.Splits; s.CutsDatabase() {
		line = fmt.Sprintf("shard-group create %s %s", GroupName, s.createFlags())
	}
	if t.Observers > 0 {
		line += fmt.Sprintf(" observers=%d observer_constraints=+zone=%s constraints=-zone=%[2]s",
			t.Observers, observerSite)
	}
	if t.HasWitness() && !t.Convertible {
		line += fmt.Sprintf(" replicas=%d witnesses=1", t.Copies)
		if t.MinCopies > 0 {
			line += fmt.Sprint(" min_copies=", t.MinCopies)
		}
	}
	if _, err := c.RunCLI(ctx, r, "%s", line); err != nil || !t.Convertible {
		return err
	}
	return c.SetGroupPolicy(ctx, r, TwoCopiesAndWitness)
}

// The policies between which a convertible group changes.
const (
	TwoCopiesAndWitness = "replicas=2 witnesses=1 witness_constraints=+zone=" + WitnessSite
	ThreeCopies         = "replicas=3 witnesses=0"
)

// SetGroupPolicy changes policies of the database's group. settings has words of the form KEY=VALUE.
func (c *Cluster) SetGroupPolicy(ctx context.Context, r *base.Rand, settings string) error {
	return c.RetryCommand(ctx, r, "policy set --keyspace %s %s", GroupName, settings)
}

// CheckTopology returns an error unless each shard has the replicas of the topology at their sites, and all its
// copies are in sync.
func (c *Cluster) CheckTopology(st *clusterpb.StatusResponse) error {
	t := c.Config.Topology
	if !t.HasWitness() || c.Group == nil {
		return nil
	}
	want := slices.Concat(
		slices.Repeat([]string{"in sync at " + FirstSite, "in sync at " + SecondSite}, t.Copies/2),
		slices.Repeat([]string{"observer at " + observerSite}, t.Observers),
		[]string{"witness at " + WitnessSite},
	)
	slices.Sort(want)
	indexes := c.NodeIndexes(st)
	for _, d := range DescriptorsOf(st, c.Group.ID) {
		var got []string
		for _, r := range d.Replicas {
			got = append(got, roleName(r)+" at "+c.Zone(indexes[r.NodeId]))
		}
		slices.Sort(got)
		if !slices.Equal(got, want) {
			return fmt.Errorf("shard %d has the replicas %q, want %q", shardOf(d), got, want)
		}
	}
	return nil
}

// NodeIndexes maps the IDs of nodes to their indexes.
func (c *Cluster) NodeIndexes(st *clusterpb.StatusResponse) map[uint64]int {
	indexes := map[uint64]int{}
	for _, entry := range st.Nodes {
		indexes[entry.Node.GetNodeId()] = slices.IndexFunc(c.allNodes(), func(n *Node) bool {
			return n.ClientAddr == entry.Node.GetAddress()
		})
	}
	return indexes
}

func roleName(r *metapb.Replica) string {
	switch {
	case r.Kind == desc.Witness:
		return "witness"
	case r.Kind == desc.Observer:
		return "observer"
	case r.Sync == desc.InSync:
		return "in sync"
	case r.Sync == desc.Joining:
		return "joining"
	}
	return "out"
}

// IsSettled reports whether a replica takes no part in a change of members.
func IsSettled(r *metapb.Replica) bool {
	return r.Role == metapb.ReplicaRole_REPLICA_ROLE_VOTER || r.Kind == desc.Observer
}

// FailoverAfter returns the policy failover_after of shardkv.
func (c *Cluster) FailoverAfter() time.Duration {
	const defaultMillis = 1500
	return time.Duration(*cmp.Or(c.Config.FailoverMillis, new(uint64(defaultMillis)))) * time.Millisecond
}
