package cluster

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/shard"
)

// With PostgreSQL, each Cairn node starts an agent, and the agent starts a server per shard. The agent's directory is a
// small file system, which a nemesis can fill.

// PostgresServers is the capability of a run with PostgreSQL.
const PostgresServers Capability = "postgres"

// BlockDevices is the capability of a run with Config.BlockDevices.
const BlockDevices Capability = "block-devices"

// Flaw weakens PostgreSQL on purpose, to show that the checkers notice. The zero value means none.
type Flaw string

// Flaws of a run with PostgreSQL.
const (
	NoModule    Flaw = "no-module"    // the servers run without the fencing module
	LocalCommit Flaw = "local-commit" // clients do not wait for standbys
)

const (
	postgresShards = 2    // with two shards, a fault on a primary's machine usually hits a standby too
	postgresPort   = 5432 // shard n listens on postgresPort+n
	diskBytes      = 1 << 30
)

// postgresConfig is the template of the agent's configuration file. Small WAL limits keep the disk from filling without
// a nemesis. Predicate locks are not promoted from rows to pages, so that transactions on different groups of keys do
// not conflict.
const postgresConfig = `group: %s
directory: %q
listen: %s
http: %s:8008
password_file: %q
module: %q
parameters: {shared_buffers: 16MB, min_wal_size: 32MB, max_wal_size: 64MB, max_pred_locks_per_page: 32}
pg_hba: ["host all postgres samenet trust"]
`

// findPostgres returns an error if this machine cannot run PostgreSQL, or cannot compile the fencing module.
func findPostgres() error {
	_, noUser := user.Lookup("postgres")
	_, noConfig := exec.LookPath("pg_config")
	if err := errors.Join(noUser, noConfig); err != nil {
		return errors.New("PostgreSQL is not installed (packages postgresql and postgresql-server-dev-all)")
	}
	return nil
}

// addPostgres builds the agent and its module, and makes all nodes run them.
func (c *Cluster) addPostgres(ctx context.Context, cfg Config) error {
	if c.network == nil {
		return errors.New("PostgreSQL needs network namespaces")
	}
	agent := filepath.Join(filepath.Dir(c.binary), agentProgram)
	if cfg.Binary == "" {
		if _, err := c.build(ctx, agentProgram); err != nil {
			return err
		}
	}
	dir := c.network.Dir()
	password, module := filepath.Join(dir, "password"), filepath.Join(dir, "cairn.so")
	if err := os.WriteFile(password, []byte(rand.Text()), 0o644); err != nil {
		return err
	}
	if cfg.Flaw == NoModule {
		module = "none"
	} else {
		install := exec.CommandContext(ctx, agent, "install-module", "--output", module)
		if out, err := install.CombinedOutput(); err != nil {
			return fmt.Errorf("compile the fencing module: %w\n%s", err, out)
		}
	}
	if cfg.BusyAdmin {
		c.Admin = newAdministrator(c)
	}
	for _, n := range c.DatabaseNodes() {
		m := &PostgresMachine{network: c.network, index: n.Index, disk: filepath.Join(dir, strconv.Itoa(n.Index+1))}
		n.Postgres, n.Endpoint = m, serverAddress(n.IP, 0)
		file := filepath.Join(cfg.Dir, n.Name+".yaml")
		n.Args = append(n.Args, "--postgres", file)
		if cfg.BusyAdmin {
			n.Args = append(n.Args, "--support-duration", adminLease.String())
		}
		text := fmt.Appendf(nil, postgresConfig, GroupName, m.disk, n.Endpoint, n.IP, password, module)
		if err := errors.Join(os.WriteFile(file, text, 0o644), m.createDisk(cfg.BlockDevices)); err != nil {
			return err
		}
	}
	return nil
}

// connectPostgres creates the group's client, and the table in each shard.
func (c *Cluster) connectPostgres(ctx context.Context, flaw Flaw) (err error) {
	var hosts []string
	for _, n := range c.DatabaseNodes() {
		hosts = append(hosts, n.IP)
	}
	c.SQL, err = newSQLClient(hosts, flaw, c.Logger)
	if err != nil {
		return err
	}
	c.Group.KV = c.SQL
	for _, id := range c.Group.Shards {
		create := func(ctx context.Context) error { return c.SQL.Exec(ctx, id, createTable) }
		if err := Eventually(ctx, create); err != nil {
			return fmt.Errorf("create the table in shard %d: %w; end of an agent's log:\n%s",
				id, err, lastLines(c.Nodes[0].postgresLogs()[0].Log, 10))
		}
	}
	return nil
}

func serverAddress(host string, id shard.ID) string {
	return net.JoinHostPort(host, strconv.Itoa(postgresPort+int(id)))
}

// postgresLogs returns the log files of a node's agent and servers. Each is wrapped in a Node that has only a name and
// a log, because the harness does not start these processes.
func (n *Node) postgresLogs() []*Node {
	out := []*Node{{Name: n.Name + "-agent", Log: filepath.Join(n.Postgres.disk, "agent.log")}}
	for id := range postgresShards {
		out = append(out, &Node{
			Name: fmt.Sprint(n.Name, "-server", id),
			Log:  filepath.Join(n.Postgres.disk, strconv.Itoa(id), "server.log"),
		})
	}
	return out
}

// ListShards returns the state of all shards, as in cairn shard show.
func (c *Cluster) ListShards(ctx context.Context) (shards []*clusterpb.ShardStatus, err error) {
	err = c.CallAny(ctx, func(ctx context.Context, cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{
			Group: GroupName,
			Limit: uint32(len(c.Group.Shards)),
		})
		shards = resp.GetShards()
		return err
	})
	return shards, err
}

// checkStandbysCaughtUp returns an error unless each shard has a primary that serves, and all other copies have caught
// up with it.
func (c *Cluster) checkStandbysCaughtUp(ctx context.Context) error {
	shards, err := c.ListShards(ctx)
	for _, s := range shards {
		isWitness := func(r *metapb.Replica) bool { return r.Kind == desc.Witness }
		copies := slices.DeleteFunc(slices.Clone(s.Descriptor_.GetReplicas()), isWitness)
		isHealthyPrimary := func(p *clusterpb.CopyStatus) bool {
			behind := slices.ContainsFunc(p.Followers, func(f *clusterpb.FollowerStatus) bool { return !f.CaughtUp })
			return p.Serves && !behind && len(p.Followers) == len(copies)-1
		}
		if !slices.ContainsFunc(s.Copies, isHealthyPrimary) {
			err = errors.Join(err,
				fmt.Errorf("shard %d has no primary, or a standby has not caught up: %v", s.Shard, s.Copies))
		}
	}
	return err
}

// CheckCopiesIdentical returns an error unless all copies of each shard have the same rows.
func (c *Cluster) CheckCopiesIdentical(ctx context.Context) error {
	for _, id := range c.Group.Shards {
		copies := c.Group.Routes.Route(id).Copies
		digests := map[string][]string{}
		for _, member := range copies {
			host, _, _ := net.SplitHostPort(member.Endpoint) // digest rejects an empty host
			digest, err := c.SQL.digest(ctx, id, host)
			if err != nil {
				return fmt.Errorf("shard %d on %s: %w", id, member.Endpoint, err)
			}
			digests[digest] = append(digests[digest], host)
		}
		if want := cmp.Or(c.Config.Topology.Copies, Zones); len(digests) != 1 || len(copies) < want {
			return fmt.Errorf("shard %d: want %d identical copies, got %v", id, want, digests)
		}
	}
	return nil
}

// CutPostgres drops PostgreSQL's packets on some links, until mend is called.
func (c *Cluster) CutPostgres(links [][2]int) (mend func() error, err error) {
	var mends []func() error
	for _, link := range links {
		mend, cutErr := c.network.CutPorts(link[0], link[1], postgresPort, postgresPort+postgresShards-1)
		mends, err = append(mends, mend), errors.Join(err, cutErr)
	}
	return func() (err error) {
		for _, mend := range mends {
			err = errors.Join(err, mend())
		}
		return err
	}, err
}
