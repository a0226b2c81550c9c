package demo

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/start"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/node/security/pki"
)

const (
	postgresGroup     = "pg"
	postgresSetupTime = 5 * time.Minute // limits the creation of the cluster, its database and its first backup
)

const postgresDeclaration = `version: 1
groups:
  pg:
    storage: postgres
    settings:
      tls: "on"
      parameters: {work_mem: 4MB}
      pg_hba: [hostssl all all 127.0.0.1/32 scram-sha-256]
    objects:
      roles:
        shop: {password: "${secret:shop}"}
      databases:
        shop: {owner: shop}
`

const postgresUsage = `
Three copies of PostgreSQL are running, with TLS and %[1]s.
Press Ctrl-C to stop them and delete their data.

In a second terminal, connect to the primary:
  psql '%[2]s'

Look at the cluster, here or in a browser:
  export CAIRN_HOST=%[3]s
  %[4]s shard show pg/0
  %[4]s console

Switch the primary over. Then kill the node of the primary, which restarts after %[5]s:
  %[4]s shard transfer pg/0 --to %[7]s
  %[4]s demo kill --busiest

Change a setting or add a role in this file, and apply it:
  %[4]s apply -f %[6]s --settle 1s --bake 3s
`

// postgres is a secure cluster whose nodes are processes of this program, and manage PostgreSQL.
type postgres struct {
	*database
	agent      string // the path of cairn-postgres
	repository string // the directory of the backups; empty without pgBackRest
}

func runPostgres(ctx context.Context, out io.Writer, count int, cairn Runner) error {
	p, err := newPostgres(count, cairn)
	if err != nil {
		return fmt.Errorf("demo: %w", err)
	}
	if err := p.writeFiles(); err != nil {
		return errors.Join(err, os.RemoveAll(p.dir))
	}
	err = p.runProcesses(ctx, func(ctx context.Context) error { return p.setUp(ctx, out) })
	if stopErr := p.stopAgents(); stopErr != nil {
		return errors.Join(err, fmt.Errorf("demo: %s stays, because servers may still use it: %w", p.dir, stopErr))
	}
	return errors.Join(err, p.remove(out))
}

func newPostgres(count int, cairn Runner) (*postgres, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	agent, err := start.FindAgent(self, "cairn-postgres")
	if err != nil {
		return nil, err
	}
	d, err := newDatabase(self, count, cairn)
	if err != nil {
		return nil, err
	}
	p := &postgres{database: d, agent: agent}
	p.args, p.token = p.startArgs, pki.NewToken().Text()
	for i := range p.processes {
		p.processes[i].Group = postgresGroup
		p.processes[i].Host = p.processes[i].Dir // the store has the admin's socket
	}
	if _, err := exec.LookPath("pgbackrest"); err == nil {
		p.repository = filepath.Join(p.dir, "backups")
	}
	return p, nil
}

func (p *postgres) startArgs(node *process) []string {
	return []string{
		"start", "--name", node.Name, "--store", node.Dir, "--listen", node.Address, "--postgres", agentFile(node),
		"--join", strings.Join(p.addresses, ","), "--bootstrap-expect", strconv.Itoa(len(p.addresses)),
	}
}

func agentFile(node *process) string { return node.Dir + ".yaml" }

func (p *postgres) declarationFile() string { return filepath.Join(p.dir, "cluster.yaml") }

// writeFiles writes the declaration, and the files of the agents. Under root, the agents run as another user.
func (p *postgres) writeFiles() error {
	checkAddresses, err := freeport.Reserve(len(p.processes))
	if err != nil {
		return err
	}
	errs := []error{os.Chmod(p.dir, 0o755), os.WriteFile(p.declarationFile(), []byte(postgresDeclaration), 0o644)}
	backup := ""
	if p.repository != "" {
		backup = fmt.Sprintf("backup: {pgbackrest: {repo1-path: %q, repo1-retention-full: 2}}\n", p.repository)
		errs = append(errs, os.Mkdir(p.repository, 0o700), os.Chmod(p.repository, os.ModeSticky|0o777))
	}
	for i, node := range p.processes {
		text := fmt.Sprintf("directory: %s-postgres\nlisten: %s\nhttp: %s\n%s",
			node.Name, node.Endpoint, checkAddresses[i], backup)
		errs = append(errs, os.WriteFile(agentFile(&node), []byte(text), 0o644))
	}
	return errors.Join(errs...)
}

// setUp creates the database, and prints how to use it.
func (p *postgres) setUp(ctx context.Context, out io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, postgresSetupTime)
	defer cancel()
	host, password := p.processes[0].Host, rand.Text()
	fmt.Fprintf(out, "starting %d nodes in %s\n", len(p.addresses), p.dir)
	if err := p.storePassword(ctx, password); err != nil {
		return err
	}
	fmt.Fprintln(out, "creating a primary, two standbys and a database")
	if err := p.command(ctx, io.Discard, "apply", "-f", p.declarationFile()); err != nil {
		return err
	}
	backups := "no backups, because pgBackRest is not installed"
	if p.repository != "" {
		backups = "a first backup"
		fmt.Fprintln(out, "taking a backup")
		if err := p.command(ctx, io.Discard, "shard", "backup", "create", postgresGroup, "--wait"); err != nil {
			return err
		}
	}
	connection, err := p.connectionString(ctx, password)
	if err != nil {
		return err
	}
	standby, err := p.findStandby(ctx)
	if err != nil {
		return err
	}
	cairn, _ := commandPaths(os.Args[0])
	_, err = fmt.Fprintf(out, postgresUsage,
		backups, connection, host, cairn, restartDelay, p.declarationFile(), standby)
	return err
}

// findStandby returns the name of a node with a standby. It avoids the first node, to which the commands connect.
func (p *postgres) findStandby(ctx context.Context) (name string, _ error) {
	err := retryCall(ctx, p.processes[0].Host, func(cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: postgresGroup})
		name = p.processes[1].Name
		for _, a := range resp.GetGroup().GetAgents() {
			if a.Leaders > 0 && a.Endpoint == p.processes[1].Endpoint {
				name = p.processes[2].Name
			}
		}
		return err
	})
	return name, err
}

// storePassword stores the password of the database's owner, as soon as the cluster has formed.
func (p *postgres) storePassword(ctx context.Context, password string) error {
	return retry(ctx, func() error {
		conn, err := (&cli.Host{Address: p.processes[0].Host}).Dial()
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		req := &clusterpb.SetSecretRequest{Group: postgresGroup, Name: "shop", Value: password}
		_, err = clusterpb.NewVaultClient(conn).SetSecret(ctx, req)
		return err
	})
}

// connectionString writes the roots of the group to a file, and returns a URL that refers to it.
func (p *postgres) connectionString(ctx context.Context, password string) (string, error) {
	var roots strings.Builder
	if err := p.command(ctx, &roots, "ca", "export", "--group", postgresGroup); err != nil {
		return "", err
	}
	file := filepath.Join(p.dir, "pg-ca.crt")
	primary := pgurl.Primary{User: "shop", Database: "shop", Password: password, RootsFile: file}
	for i := range p.processes {
		primary.Endpoints = append(primary.Endpoints, p.processes[i].Endpoint)
	}
	return primary.URL(), os.WriteFile(file, []byte(roots.String()), 0o644)
}

// hasServer reports whether the server of a node may be running.
func hasServer(node *process) bool {
	_, err := os.Stat(node.Dir + "-postgres/0/data/postmaster.pid")
	return !errors.Is(err, os.ErrNotExist)
}

// stopAgents stops the agents and their servers, which outlive their nodes.
func (p *postgres) stopAgents() error {
	var errs []error
	for _, node := range p.processes {
		text, err := exec.Command(p.agent, "stop", agentFile(&node)).CombinedOutput()
		if err != nil && hasServer(&node) { // the command also fails if the agent has never started
			errs = append(errs, fmt.Errorf("cairn-postgres stop %s: %w: %s", agentFile(&node), err, text))
		}
	}
	return errors.Join(errs...)
}
