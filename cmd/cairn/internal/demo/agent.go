package demo

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/internal/provision"
	"github.com/cairndb/cairn/internal/provision/declaration"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/shard/profile"
)

const (
	agentNodes     = 3
	agentSetupTime = 5 * time.Minute  // limits the creation of the cluster, its database and its first backup
	shardSetupTime = 10 * time.Second // is added for each shard, which has three servers and a backup
	appName        = "shop"
)

const agentUsage = `
%[1]s
Press Ctrl-C to stop them and delete their data.

In a second terminal, connect to %[10]s:
  %[3]s

Look at the cluster, here or in a browser:
  export CAIRN_HOST=%[4]s
  %[5]s shard %[11]s
  %[5]s console

Switch the %[2]s over. Then kill the node of the %[2]s, which restarts after %[7]s:
  %[5]s shard transfer %[6]s/0 --to %[8]s
  %[5]s demo kill --busiest

Change the declaration in this file, and apply it:
  %[5]s apply -f %[9]s --settle 1s --bake 3s
`

// managed is a secure cluster whose nodes are processes of this program, and run an agent. Each agent has its own
// loopback address, so that all can use the same ports, as they would on separate machines.
type managed struct {
	*database
	agent      *installed.Agent // with the ports of this demo
	shards     int              // see profile.Values
	hasBackups bool
}

func runAgent(ctx context.Context, out io.Writer, name string, shards int) error {
	m, err := newManaged(ctx, name, shards)
	if err != nil {
		return fmt.Errorf("demo: %w", err)
	}
	if err := m.writeAgentFiles(ctx, out); err != nil {
		return errors.Join(fmt.Errorf("demo: %w", err), os.RemoveAll(m.dir))
	}
	ended, err := m.trackDescendants()
	if err != nil {
		return errors.Join(fmt.Errorf("demo: %w", err), os.RemoveAll(m.dir))
	}
	err = m.runProcesses(ctx, func(ctx context.Context) error {
		if err := m.setUp(ctx, out); err != nil {
			return err
		}
		<-ctx.Done()
		return nil
	})
	if stopErr := m.stopAgents(context.WithoutCancel(ctx), ended); stopErr != nil {
		return errors.Join(err, fmt.Errorf("demo: %s stays, because servers may still use it: %w", m.dir, stopErr))
	}
	return errors.Join(err, m.remove(out))
}

func newManaged(ctx context.Context, name string, shards int) (*managed, error) {
	agent, err := installed.Find(ctx, name)
	if err != nil {
		return nil, err
	}
	if shards > 0 {
		if err := agent.CheckShards(shards); err != nil {
			return nil, cli.UsageErrorf("--shards: %w", err)
		}
	}
	agent.Port, err = freeport.ReserveRange(max(shards, 1))
	if err != nil {
		return nil, err
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	d, err := newDatabase(self, agentNodes)
	if err != nil {
		return nil, err
	}
	free, err := freeport.Reserve(len(agent.Ports) + 1)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(d.dir))
	}
	agent.HTTPPort = portOf(free[0])
	for i, key := range slices.Collect(maps.Keys(agent.Ports)) {
		agent.Ports[key] = portOf(free[i+1])
	}
	m := &managed{database: d, agent: agent, shards: shards}
	m.group, m.args, m.token = agent.Group, m.startArgs, pki.NewToken().Text()
	for i, node := range m.processes {
		node.Endpoint = agentAddress(i, agent.Port)
		node.Host = node.Dir // the store has the admin's socket
	}
	return m, nil
}

func portOf(address string) int { return int(netip.MustParseAddrPort(address).Port()) }

func agentAddress(node, port int) string {
	return net.JoinHostPort(fmt.Sprint("127.0.0.", node+1), strconv.Itoa(port))
}

func agentFile(node *process) string { return node.Dir + ".yaml" }

func (m *managed) agentDir(node *process) string { return node.Dir + "-" + m.agent.Name }

func (m *managed) startArgs(node *process) []string {
	return []string{
		"start", "--name", node.Name, "--store", node.Dir, "--listen", node.Address,
		"--agent", "program=" + m.agent.Path + ",file=" + agentFile(node),
		"--join", strings.Join(node.Join, ","), "--bootstrap-expect", strconv.Itoa(len(node.Join)),
	}
}

// writeAgentFiles lets the agent check the machine, and writes its files. Under root, the agents run as another user.
func (m *managed) writeAgentFiles(ctx context.Context, out io.Writer) error {
	if err := os.Chmod(m.dir, 0o755); err != nil {
		return err
	}
	keys := map[string]any{}
	if _, err := user.Lookup(m.agent.User); err != nil { // the database was installed without a package
		keys["user"] = "daemon"
	}
	report, err := m.check(ctx, profile.StepMachine, keys)
	if err != nil {
		return err
	}
	for key, value := range report.Keys {
		keys[key] = value
	}
	if m.agent.Backups {
		repository := filepath.Join(m.dir, "backups")
		if err := errors.Join(os.Mkdir(repository, 0o700), os.Chmod(repository, os.ModeSticky|0o777)); err != nil {
			return err
		}
		keys["backup"] = map[string]string{"url": repository}
		_, err := m.check(ctx, profile.StepRepository, keys)
		m.hasBackups = err == nil
		if err != nil {
			delete(keys, "backup")
			fmt.Fprintf(out, "the demo takes no backups: %v\n", err)
		}
	}
	for i := range m.processes {
		text, err := m.agentText(i, keys)
		if err := cmp.Or(err, os.WriteFile(agentFile(m.processes[i]), text, 0o644)); err != nil {
			return err
		}
	}
	return nil
}

func (m *managed) check(ctx context.Context, step profile.Step, keys map[string]any) (profile.CheckReport, error) {
	text, err := m.agentText(0, keys)
	if err != nil {
		return profile.CheckReport{}, err
	}
	return m.agent.Check(ctx, profile.CheckRequest{Step: step, File: string(text), Shards: m.shards})
}

// agentText returns the file of the agent on a node, with further keys.
func (m *managed) agentText(node int, keys map[string]any) ([]byte, error) {
	file := maps.Clone(keys)
	file["directory"] = m.agentDir(m.processes[node])
	file["listen"], file["http"] = agentAddress(node, m.agent.Port), agentAddress(node, m.agent.HTTPPort)
	for key, port := range m.agent.Ports {
		file[key] = agentAddress(node, port)
	}
	return yaml.Marshal(file)
}

// setUp creates the database, and prints how to use it.
func (m *managed) setUp(ctx context.Context, out io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, agentSetupTime+time.Duration(m.shards)*shardSetupTime)
	defer cancel()
	fmt.Fprintf(out, "starting %d nodes in %s\n", len(m.processes), m.dir)
	for i := range m.processes {
		if err := m.awaitAgent(ctx, m.processes[i]); err != nil {
			return err
		}
	}
	conn, err := (&cli.Host{Address: m.processes[0].Host}).Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	fmt.Fprintln(out, "creating the database")
	v := profile.Values{Clients: "127.0.0.0/8", Shards: m.shards}
	if m.agent.Creates != "" {
		v.App, v.Password = appName, rand.Text()
	}
	if err := m.provision(ctx, conn, v); err != nil {
		return err
	}
	if m.agent.TLS {
		v.RootsFile = filepath.Join(m.dir, m.agent.Group+"-ca.crt")
		roots, err := m.agent.Roots(ctx, conn)
		if err := cmp.Or(err, os.WriteFile(v.RootsFile, []byte(roots), 0o644)); err != nil {
			return err
		}
	}
	err = retry(ctx, func() (err error) {
		if v, err = m.agent.Locate(ctx, conn, v); err == nil && v.Leader == "" {
			return errors.New("the database has no " + m.agent.Terms.Leader)
		}
		return err
	})
	if err != nil {
		return err
	}
	return m.printInstructions(out, v)
}

// awaitAgent waits until a node is a member of the cluster, and its agent has attached.
func (m *managed) awaitAgent(ctx context.Context, node *process) error {
	check := func(cl clusterpb.ClusterClient) error {
		req := &clusterpb.NodeStatusRequest{Shards: &clusterpb.ListShardsRequest{Group: m.group}}
		own, err := cl.NodeStatus(ctx, req)
		if err != nil || len(own.Agents) == 0 || own.Agents[0].Problem != "" {
			return cmp.Or(err, fmt.Errorf("the agent of %s has not attached: see %s", node.Name, m.agentDir(node)))
		}
		all, err := cl.Status(ctx, &clusterpb.StatusRequest{})
		if err == nil && len(all.Nodes) < agentNodes {
			return errors.New("some nodes have not joined")
		}
		return err
	}
	return retry(ctx, func() error { return retryCall(ctx, node.Host, check) }) // at first the store has no socket
}

func (m *managed) declarationFile() string { return filepath.Join(m.dir, "cluster.yaml") }

func (m *managed) provision(ctx context.Context, conn *grpc.ClientConn, v profile.Values) error {
	text, err := initial.Declaration(m.agent.Profile, v, initial.Layout{Replicas: agentNodes, Shards: m.shards})
	if err := cmp.Or(err, os.WriteFile(m.declarationFile(), []byte(text), 0o644)); err != nil {
		return err
	}
	file, err := declaration.Parse(m.declarationFile(), text)
	if err != nil {
		return err
	}
	db := provision.Database{Group: m.agent.Group, File: file, HasRepository: m.hasBackups}
	db.Secrets = map[string]string{}
	for _, name := range m.agent.Secrets {
		db.Secrets[name] = rand.Text()
	}
	if v.App != "" {
		db.Secrets[v.App] = v.Password
	}
	if m.hasBackups {
		db.Secrets[profile.SecretPassphrase] = rand.Text()
	}
	gates := &metapb.RolloutPolicy{SettleMillis: 1, BakeMillis: 1000} // no client can be harmed yet
	_, err = provision.New(provision.Config{Conn: conn, Author: "cairn demo", Gates: gates}).Provision(ctx, db)
	return err
}

func (m *managed) printInstructions(out io.Writer, v profile.Values) error {
	client, err := v.Expand(cmp.Or(m.agent.Client, m.agent.Connection))
	if err != nil {
		return err
	}
	successor := m.processes[1] // never the first node, to which the commands connect
	if successor.Endpoint == v.Leader {
		successor = m.processes[2]
	}
	cairn, _ := commandPaths(os.Args[0])
	summary := fmt.Sprintf("Three copies of %s are running.", m.agent.Title)
	server, overview := "the "+m.agent.Terms.Leader, "show "+m.agent.Group+"/0"
	if m.shards > 0 {
		connection, err := v.Expand(m.agent.Connection)
		if err != nil {
			return err
		}
		summary = fmt.Sprintf("%s is running with %s, each in three copies. Applications connect to:\n  %s\n\n%s\n",
			m.agent.Title, cli.Plural(m.shards, "shard", "shards"), connection, m.agent.Sharding.Limits)
		server, overview = "a server", "ls "+m.agent.Group
	}
	_, err = fmt.Fprintf(out, agentUsage, summary, m.agent.Terms.Leader, client, m.processes[0].Host,
		cairn, m.agent.Group, restartDelay, successor.Name, m.declarationFile(), server, overview)
	return err
}

// trackDescendants lets the nodes and all that they start inherit a pipe. The channel is closed when all of them have
// exited, but not before stopAgents is called.
func (m *managed) trackDescendants() (<-chan struct{}, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	m.inherited = []*os.File{w}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		defer r.Close()
		_, _ = io.Copy(io.Discard, r) // nothing is written, and only the end matters
	}()
	return ended, nil
}

// stopAgents stops the agents and their servers, which outlive their nodes. An agent that is starting cannot be asked
// to stop yet, so stopAgents asks again until ended is closed.
func (m *managed) stopAgents(ctx context.Context, ended <-chan struct{}) error {
	_ = m.inherited[0].Close() // nothing was written
	err := m.stopListeningAgents(ctx)
	limit := time.After(agentStartTimeout)
	for {
		select {
		case <-ended:
			return nil
		case <-limit:
			return cmp.Or(err, errors.New("an agent or a server has not exited: find it with pgrep -af "+m.dir))
		case <-time.After(observeInterval):
			err = m.stopListeningAgents(ctx)
		}
	}
}

func (m *managed) stopListeningAgents(ctx context.Context) error {
	var errs []error
	for _, node := range m.processes {
		_, err := installed.Run(ctx, m.agent.Path, nil /* input */, "stop", agentFile(node))
		// The command also fails if the agent has never started. It then has no directory for the shard.
		if _, statErr := os.Stat(filepath.Join(m.agentDir(node), "0")); err != nil && !os.IsNotExist(statErr) {
			errs = append(errs, fmt.Errorf("%s stop %s: %w", m.agent.Program(), agentFile(node), err))
		}
	}
	return errors.Join(errs...)
}
