package nemesis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// postgresNemeses disturb the machine of a primary, or of a standby. All shards must accept writes again before the
// heal.
func postgresNemeses() []Nemesis {
	row := func(name, class, about string, begin BeginFunc) Nemesis {
		return Nemesis{
			Name:  name,
			Class: class,
			About: about,
			Needs: []cluster.Capability{cluster.PostgresServers},
			Begin: awaitingFailover(begin),
		}
	}
	return []Nemesis{
		row("pg-kill-postmaster", killClass, "kills a primary's postmaster, but not its children",
			disturb("killed the postmasters of", leader, killRoles(cluster.RolePostmaster))),
		row("pg-kill-server", killClass, "kills all processes of a primary's server",
			disturb("killed the servers of", leader, killRoles(cluster.RoleServer))),
		row("pg-kill-agent", killClass, "kills a primary's agent",
			disturb("killed the agent of", leader, killRoles(cluster.RoleAgent))),
		row("pg-kill-node", killClass, "kills a primary's Cairn node",
			disturb("killed only the node of", leader,
				func(n *cluster.Node) error { return n.EndProcess(syscall.SIGKILL) })),
		row("pg-kill-machine", killClass, "kills a primary's server, agent and node at once",
			disturb("killed", leader, killMachine)),
		row("pg-kill-standby", killClass, "kills a standby's server, agent and node at once",
			disturb("killed", standby, killMachine)),
		row("pg-pause-server", pauseClass, "pauses all processes of a primary's server",
			disturb("paused the servers of", leader, pauseRoles(cluster.RoleServer))),
		row("pg-pause-agent", pauseClass, "pauses a primary's agent",
			disturb("paused the agent of", leader, pauseRoles(cluster.RoleAgent))),
		row("pg-pause-node", pauseClass, "pauses a primary's Cairn node",
			disturb("paused only the node of", leader,
				func(n *cluster.Node) error { return n.SetProcessPaused(true) })),
		row("pg-pause-machine", pauseClass, "pauses a primary's server, agent and node", pauseNodes(leader)),
		row("pg-pause-standby", pauseClass, "pauses a standby's server, agent and node", pauseNodes(standby)),
		row("pg-isolate", partitionClass, "cuts a primary off from all other nodes, but not from clients",
			cut(isolated(leader))),
		row("pg-unplug", partitionClass, "cuts a primary off from all other nodes and from clients", cut(unplugged)),
		row("pg-isolate-standby", partitionClass, "cuts a standby off from all other nodes", cut(isolated(standby))),
		row("pg-cut-primary-port", partitionClass, "cuts only PostgreSQL's ports between a primary and the other nodes",
			cutPrimaryPorts),
		row("pg-deaf", oneWayClass, "a primary receives nothing from other nodes, but can send",
			cut(oneWay(leader, inbound))),
		row("pg-mute", oneWayClass, "a primary's messages to other nodes are lost, but it receives theirs",
			cut(oneWay(leader, outbound))),
		row("pg-disk-full", diskClass, "fills a primary's disk, and writes WAL until the server fails", fillDisk),
		row("pg-delete-data", membershipClass, "kills a primary's server and deletes its data directory",
			exclusive(disturb("deleted the data directories of", leader, deleteData))),
		row("pg-replace-disk", membershipClass,
			"restarts a primary's machine without data and without the agent's state",
			exclusive(disturb("replaced the disk of", leader, emptyDisk))),
		row("pg-transfer", rangeClass, "transfers each shard to a standby", transferPrimaries),
		{
			Name:  "pg-cut-port",
			Class: cutPairClass,
			About: "cuts only PostgreSQL's connections between the sites",
			Needs: []cluster.Capability{cluster.PostgresServers, cluster.Witnesses},
			Begin: survived("pg-cut-port", cutPostgresPorts),
		},
		{
			Name:  "pg-disk-hang",
			Class: diskClass,
			About: "the block device under a primary and its agent hangs",
			Needs: []cluster.Capability{cluster.PostgresServers, cluster.BlockDevices},
			Begin: hangDisk,
		},
	}
}

// awaitingFailover wraps a nemesis so that it waits until all shards accept writes again. A former primary therefore
// has stale data by the time of the heal.
func awaitingFailover(begin BeginFunc) BeginFunc {
	return func(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
		what, heal, err := begin(ctx, c, r)
		switch {
		case err != nil || !c.IsOnlyNemesis():
		case c.Admin != nil:
			c.Admin.CheckLeaders(ctx, what)
		case cluster.Sleep(ctx, cluster.LeaseTime):
			checkFailover(ctx, c, what, c.Group.Shards)
		}
		return what, heal, err
	}
}

// standby chooses a node with a standby of shard 0, or any node if there is none.
func standby(ctx context.Context, c *cluster.Cluster, r *base.Rand) ([]int, error) {
	route := c.Group.Route(0)
	for _, i := range cluster.DrawNodes(c, r, c.Len()) {
		isStandby := func(m shard.Member) bool {
			return m.Endpoint == c.Nodes[i].Endpoint && m.Node != route.Leader.Node && !m.Observer
		}
		if slices.ContainsFunc(route.Copies, isStandby) {
			return []int{i}, nil
		}
	}
	return anyNode(ctx, c, r)
}

// disturb returns a nemesis that calls do for the chosen node. The heal resumes the node's processes and starts Cairn,
// which must bring the agent and the servers back.
func disturb(verb string, choose chooseNodes, do func(*cluster.Node) error) BeginFunc {
	return applyTo(verb, choose, func(c *cluster.Cluster, i int) error { return do(c.Nodes[i]) },
		func(ctx context.Context, c *cluster.Cluster, i int) error {
			return errors.Join(c.Resume(i), c.Restart(ctx, i))
		})
}

func killRoles(roles cluster.ProcessRole) func(*cluster.Node) error {
	return func(n *cluster.Node) error {
		_, err := n.Postgres.Signal(roles, syscall.SIGKILL)
		return err
	}
}

func pauseRoles(roles cluster.ProcessRole) func(*cluster.Node) error {
	return func(n *cluster.Node) error { return n.Postgres.SetPaused(roles, true) }
}

// killMachine kills all processes of a node. It pauses them first, so that none reacts to the death of another.
func killMachine(n *cluster.Node) error {
	return errors.Join(n.SetPaused(true), n.End(syscall.SIGKILL))
}

// deleteData kills the servers of a node and deletes their data. It pauses the agent meanwhile, so that the agent does
// not start a server on a half-deleted directory.
func deleteData(n *cluster.Node) error {
	m := n.Postgres
	return errors.Join(m.SetPaused(cluster.RoleAgent, true), m.End(cluster.RoleServer, syscall.SIGKILL),
		m.Remove("*/data"), m.SetPaused(cluster.RoleAgent, false))
}

// emptyDisk deletes the files of a machine's shards. It restarts the machine at once, so that the empty copies take
// part in the choice of the next primaries.
func emptyDisk(n *cluster.Node) error {
	return errors.Join(killMachine(n), n.Postgres.Remove("*/*"), n.Start())
}

func unplugged(ctx context.Context, c *cluster.Cluster, r *base.Rand) (edges, string, error) {
	chosen, err := leader(ctx, c, r)
	return linksBetween(chosen, append(cluster.NodesExcept(c.Len(), chosen), cluster.Clients)),
		"unplugged " + c.Names(chosen), err
}

// cutPrimaryPorts cuts the servers of one machine off from all other nodes, at least until they lead no shard.
func cutPrimaryPorts(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	victim := c.LeaderOfMostShards(cluster.DrawNodes(c, r, c.Len()))
	links := linksBetween([]int{victim}, cluster.NodesExcept(c.Len(), []int{victim}))
	what := "cut PostgreSQL's ports on " + c.Nodes[victim].Name
	mend, err := c.CutPostgres(links)
	heal := func(context.Context) error { return mend() }
	if err != nil || !c.IsOnlyNemesis() || c.Admin != nil || c.Config.Topology.NeedsAllCopies() {
		return what, heal, err
	}
	soon, cancel := c.WithTimeout(ctx, failoverTimeout)
	defer cancel()
	for _, id := range c.Group.Shards {
		for c.Group.Route(id).Leader.Endpoint == c.Nodes[victim].Endpoint {
			if !cluster.Sleep(soon, writePause) {
				c.RecordViolation("a leader that is cut off is replaced", "%s, but it still leads shard %d", what, id)
				break
			}
		}
	}
	return what, heal, nil
}

// cutPostgresPorts cuts the servers of one site off from those of the other.
func cutPostgresPorts(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	links, what, err := betweenSites(ctx, c, r)
	what += ", only for PostgreSQL's ports"
	shrinks := c.Audit.Report().Shrinks
	mend, cutErr := c.CutPostgres(links)
	heal := func(context.Context) error {
		if c.IsOnlyNemesis() && !c.Config.Topology.NeedsAllCopies() && c.Audit.Report().Shrinks == shrinks {
			c.RecordViolation("nemeses have an effect", "%s, but no copy has left the in-sync set", what)
		}
		return mend()
	}
	return what, heal, errors.Join(err, cutErr)
}

// hungDiskTimeout is the time within which docs/reference/postgres.md promises a new primary.
const hungDiskTimeout = 35 * time.Second

// hangDisk lets the device of a primary hang at least until all shards accept writes again.
func hangDisk(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	chosen, err := leader(ctx, c, r)
	if err != nil {
		return "", nil, err
	}
	resume, err := c.Nodes[chosen[0]].Postgres.Device().Hang()
	if err != nil {
		return "", nil, err
	}
	what := "hung the disk of " + c.Names(chosen)
	if c.IsOnlyNemesis() && !c.Config.Topology.NeedsAllCopies() {
		soon, cancel := c.WithTimeout(ctx, hungDiskTimeout)
		defer cancel()
		if err := c.Group.WaitServing(soon, c.Group.Shards); err != nil {
			c.RecordViolation("shards with a majority serve", "%s; %s later %v", what, hungDiskTimeout, err)
		}
	}
	return what, func(context.Context) error { return resume() }, nil
}

// maxSpareSegments exceeds the number of WAL segments that a server has allocated in advance.
const maxSpareSegments = 16

// FillDisk fills the disk of a primary. The server notices only when it has used its spare WAL segments, so the nemesis
// skips to the next segment until a postmaster has exited.
func fillDisk(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	n := c.Nodes[c.LeaderOfMostShards(cluster.DrawNodes(c, r, c.Len()))]
	before, err := n.Postgres.PIDs(cluster.RolePostmaster)
	free, fillErr := n.Postgres.FillDisk()
	what, heal := "filled the disk of "+n.Name, func(context.Context) error { return free() }
	if err = errors.Join(err, fillErr); err != nil || !c.IsOnlyNemesis() {
		return what, heal, err
	}
	for range maxSpareSegments {
		for _, id := range c.Group.Shards {
			// The statement is expected to fail once the spare segments are used up.
			_ = c.SQL.Exec(ctx, id, "SELECT pg_logical_emit_message(true, 'jepsen', ''), pg_switch_wal()")
		}
		now, err := n.Postgres.PIDs(cluster.RolePostmaster)
		if err != nil || slices.ContainsFunc(before, func(pid int) bool { return !slices.Contains(now, pid) }) {
			return what, heal, err
		}
	}
	// A server should have failed, unless Cairn has just moved the primaries to other nodes.
	isPrimaryHere := func(id shard.ID) bool { return c.Group.Routes.Route(id).Leader.Endpoint == n.Endpoint }
	if slices.ContainsFunc(c.Group.Shards, isPrimaryHere) {
		c.RecordViolation("nemeses have an effect", "%s, but no server failed within %d WAL segments",
			what, maxSpareSegments)
	}
	return what, heal, nil
}

// transferPrimaries transfers each shard to a random standby, as cairn shard transfer does. Only another nemesis may
// make that fail.
func transferPrimaries(ctx context.Context, c *cluster.Cluster, r *base.Rand) (string, HealFunc, error) {
	ctx, cancel := context.WithTimeout(ctx, failoverTimeout)
	defer cancel()
	shards, err := c.ListShards(ctx)
	for _, s := range shards {
		d := s.Descriptor_
		standbys := slices.DeleteFunc(d.GetReplicas(), func(x *metapb.Replica) bool {
			return x.NodeId == d.GetShardLeader().GetNodeId() || x.Kind != desc.Copy
		})
		if len(standbys) == 0 {
			err = errors.Join(err, fmt.Errorf("shard %d has no standby", s.Shard))
			continue
		}
		req := &clusterpb.TransferRangeRequest{
			RangeId: d.RangeId,
			ToNode:  standbys[r.Int63n(int64(len(standbys)))].NodeId,
		}
		err = errors.Join(err, cluster.Eventually(ctx, func(ctx context.Context) error {
			return c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
				_, err := cl.TransferRange(ctx, req)
				return err
			})
		}))
	}
	if err != nil && !c.IsOnlyNemesis() {
		return fmt.Sprint("another fault prevented a transfer: ", err), nil, nil
	}
	return fmt.Sprintf("transferred %d shards", len(shards)), nil, err
}
