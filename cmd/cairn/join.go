package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/pki"
)

// This file has cairn join, and what cairn setup shares with it.

// nodeStartTimeout limits the wait for a new node to answer, and then to become a member.
const nodeStartTimeout = time.Minute

func newJoin(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "join HOST:PORT",
		Short: "Add this machine to a cluster",
		Long: `Check this machine, write its settings, start its node, and wait until it is a member of the cluster at
HOST:PORT. cairn setup prints the whole command, and so does cairn setup --print-join on any member. The flags are all
that is written: the machine takes no settings from the cluster. It is safe to repeat the command.

Without --postgres or --valkey, the machine runs no database, and can be a witness.`,
		Example: `  CAIRN_TOKEN=… cairn join 10.0.0.1:7400
  CAIRN_TOKEN=… cairn join 10.0.0.1:7400 --postgres 17 --backup s3://bucket/shop --virtual-ip 10.0.0.100
  CAIRN_TOKEN=… cairn join 10.0.0.1:7400 --valkey /opt/valkey/bin`,
		Args: cobra.ExactArgs(1),
	}
	flags := addMachineFlags(c)
	flags.addPostgresFlags(c, "run PostgreSQL of this major `VERSION`")
	flags.addDatabaseFlags(c)
	c.Flags().StringVar(&flags.valkey, "valkey", "", "run the valkey-server that is in `DIR`")
	c.RunE = func(c *cobra.Command, args []string) error {
		if err := membership.CheckAddress(args[0]); err != nil {
			return cli.UsageErrorf("%w: give the HOST:PORT of a member", err)
		}
		token := e.Getenv(cli.TokenEnv)
		if _, err := pki.ParseToken(token); err != nil && (token != "" || !setup.HasStore()) {
			return cli.UsageErrorf("$%s: %w: get the whole command with cairn setup --print-join", cli.TokenEnv, err)
		}
		in, err := flags.installer(c, e, args[0])
		if err != nil {
			return err
		}
		in.machine.Token = token
		return explainLocal(c, in.join(c.Context()))
	}
	return c
}

func (in *installer) join(ctx context.Context) error {
	if err := in.check(ctx, nil /* more */); err != nil || in.checkOnly {
		return err
	}
	if in.isMember(ctx) { // a member needs no token
		in.machine.Token = ""
	}
	if err := in.start(ctx); err != nil {
		return err
	}
	defer func() { _ = in.conn.Close() }()
	if err := in.awaitNode(ctx, func() bool { return in.isMember(ctx) }); err != nil {
		return fmt.Errorf("%w; for a new token, run cairn setup --print-join on a member", err)
	}
	if own := identityOf(ctx, in.conn).GetClusterId(); own != 0 && in.cluster != 0 && own != in.cluster {
		return fmt.Errorf("this machine is a member of another cluster than %s: if that cluster is gone, stop the "+
			"units, move %s and the data of its database away, and repeat the command", in.machine.Join, cli.UsualStore)
	}
	if in.machine.Agent() != nil {
		if err := in.writeRoots(ctx); err != nil {
			return err
		}
	}
	if err := in.testRepository(ctx); err != nil {
		return fmt.Errorf("this machine has joined, but cannot use %s: %w: remove the cause, and repeat the command",
			in.machine.Backup, err)
	}
	view := map[string]any{"changed": in.changed, "address": in.machine.Endpoint()}
	return in.out.Value(view, "this machine is a member of the cluster, at %s\n", in.machine.Endpoint())
}

// testRepository runs after the join, because only a member gets the keys.
func (in *installer) testRepository(ctx context.Context) error {
	if in.machine.Backup == nil {
		return nil
	}
	in.sayf("testing the repository")
	if err := in.awaitNode(ctx, setup.AgentHasRepository); err != nil {
		return fmt.Errorf("the agent has not received its secrets (see cairn secret ls): %w", err)
	}
	return setup.ProbeAgentRepository(ctx)
}

// machineFlags are the local settings of a machine.
type machineFlags struct {
	address, backup, virtualIP, walDirectory string
	valkey                                   string
	postgres                                 int
	check, yes                               bool
	output                                   *outputFlag
}

func addMachineFlags(c *cobra.Command) *machineFlags {
	f := &machineFlags{output: addOutputFlag(c)}
	cli.DescribeExit(c, cli.ExitUsage, "The command line is invalid, or a check has failed. Nothing was written.")
	c.Flags().StringVar(&f.address, "address", "",
		"the `IP` at which the other machines reach this one (default: that of its route to them)")
	c.Flags().BoolVar(&f.check, "check", false, "only check the machine, and write nothing")
	return f
}

func (f *machineFlags) addDatabaseFlags(c *cobra.Command) {
	c.Flags().StringVar(&f.virtualIP, "virtual-ip", "", "give this `IP` to the machine with the primary")
}

func (f *machineFlags) addPostgresFlags(c *cobra.Command, versionUsage string) {
	c.Flags().IntVar(&f.postgres, "postgres", 0, versionUsage)
	c.Flags().StringVar(&f.backup, "backup", "",
		"keep encrypted backups in `REPOSITORY`: a directory that all machines mount, "+
			"or s3://BUCKET/PATH with the optional parameters endpoint, region, style=path, ca and keys=auto")
	c.Flags().StringVar(&f.walDirectory, "wal-directory", "", "keep the WAL in `DIR`, on a separate disk")
	c.Flags().BoolVarP(&f.yes, "yes", "y", false, "stop Debian's own PostgreSQL cluster without asking, if it is empty")
}

// installer parses the flags. join is empty on the first machine.
func (f *machineFlags) installer(c *cobra.Command, e cli.Env, join string) (*installer, error) {
	m := &setup.Machine{Join: join, Postgres: f.postgres, Valkey: f.valkey, WALDirectory: f.walDirectory}
	out, err := f.output.printer(e)
	problems := []error{err}
	parse := func(flag, value string, parse func() error) {
		if value == "" {
			return
		}
		if err := parse(); err != nil {
			problems = append(problems, fmt.Errorf("--%s: %w", flag, err))
		}
	}
	parse("address", f.address, func() error { return m.Address.UnmarshalText([]byte(f.address)) })
	parse("virtual-ip", f.virtualIP, func() error { return m.VirtualIP.UnmarshalText([]byte(f.virtualIP)) })
	parse("backup", f.backup, func() (err error) {
		m.Backup, err = pgurl.ParseRepository(f.backup)
		return err
	})
	if f.walDirectory != "" && !filepath.IsAbs(f.walDirectory) {
		problems = append(problems, errors.New("--wal-directory: want an absolute path"))
	}
	if f.valkey != "" && (f.postgres != 0 || !filepath.IsAbs(f.valkey)) {
		problems = append(problems, errors.New("--valkey: want an absolute path, and no --postgres"))
	}
	if f.postgres == 0 && f.backup+f.walDirectory != "" {
		problems = append(problems, errors.New("--backup and --wal-directory need --postgres"))
	}
	if m.Agent() == nil && f.virtualIP != "" {
		problems = append(problems, errors.New("--virtual-ip needs --postgres or --valkey"))
	}
	if f.address == "" {
		m.Address, err = setup.FindAddress(join)
		problems = append(problems, err)
	}
	in := &installer{env: e, stdin: c.InOrStdin(), out: out, machine: m, checkOnly: f.check, yes: f.yes}
	return in, cli.JoinUsageErrors(problems...)
}

// installer sets up this machine.
type installer struct {
	env            cli.Env
	stdin          io.Reader
	out            printer
	machine        *setup.Machine
	checkOnly, yes bool

	conn    *grpc.ClientConn // to the admin socket; set by start
	cluster uint64           // the ID of the cluster to join, or 0; set by check
	changed bool
}

func (in *installer) sayf(format string, args ...any) { fmt.Fprintf(in.env.Err, format+"\n", args...) }

// check checks the machine. If that succeeds, it runs more, which may be nil, and then frees PostgreSQL's port.
func (in *installer) check(ctx context.Context, more func(context.Context) error) error {
	in.sayf("checking this machine, which has the address %s", in.machine.Address)
	report := in.machine.Check(ctx)
	in.cluster = report.Cluster
	for _, w := range report.Warnings {
		in.sayf("warning: %s", w)
	}
	if len(report.Problems) == 0 && more != nil {
		report.Problems = append(report.Problems, more(ctx))
	}
	if err := cli.JoinUsageErrors(report.Problems...); err != nil {
		return err
	}
	if in.checkOnly {
		if report.Idle != nil {
			in.sayf("the command would offer to stop and disable the PostgreSQL cluster %s", report.Idle)
		}
		view := map[string]any{"changed": false, "warnings": append([]string{}, report.Warnings...)}
		return in.out.Value(view, "all checks have passed\n")
	}
	if report.Idle == nil {
		return nil
	}
	question := fmt.Sprintf("Debian's PostgreSQL cluster %s is empty, but has the port 5432", report.Idle)
	if !in.yes && !confirm(in.stdin, in.env.Err, question+". Stop and disable it? Its files stay.") {
		return cli.UsageErrorf("ports: %s: add --yes to stop and disable it", question)
	}
	in.changed = true
	return report.Idle.Disable(ctx)
}

// start writes the files, starts the units, and waits until the node answers. The caller closes in.conn.
func (in *installer) start(ctx context.Context) error {
	wasMember := in.isMember(ctx)
	written, err := in.machine.WriteFiles()
	if err != nil {
		return err
	}
	if len(written) > 0 {
		in.changed = true
		in.sayf("wrote %s", strings.Join(written, ", "))
	}
	if wasMember && len(written) > 0 {
		in.sayf("warning: the running node and agent keep their settings until you restart them: see cairn restart")
	}
	if err := in.machine.Start(ctx, len(written) > 0 && !wasMember /* restart */); err != nil {
		return err
	}
	in.conn, err = dialLocalNode()
	if err != nil {
		return err
	}
	return in.awaitNode(ctx, func() bool { return identityOf(ctx, in.conn) != nil })
}

func dialLocalNode() (*grpc.ClientConn, error) { return (&cli.Host{Address: cli.UsualStore}).Dial() }

// explainLocal explains the error of a call to the local node, as runWithConn does.
func explainLocal(c *cobra.Command, err error) error {
	if _, fromNode := status.FromError(err); !fromNode || err == nil {
		return err
	}
	return (&cli.Host{Address: cli.UsualStore}).Explain(c.Name(), err)
}

// identityOf returns nil if the node does not answer.
func identityOf(ctx context.Context, conn *grpc.ClientConn) *clusterpb.IdentityResponse {
	ctx, cancel := context.WithTimeout(ctx, cli.DirectoryTimeout)
	defer cancel()
	resp, _ := clusterpb.NewClusterClient(conn).Identity(ctx, &clusterpb.IdentityRequest{})
	return resp
}

// isMember reports whether the node of this machine answers, and belongs to a cluster.
func (in *installer) isMember(ctx context.Context) bool {
	conn, err := dialLocalNode()
	if err != nil {
		return false
	}
	defer func() { _ = conn.Close() }()
	return identityOf(ctx, conn).GetClusterId() != 0
}

// awaitNode waits for a condition, unless the node stops for good.
func (in *installer) awaitNode(ctx context.Context, condition func() bool) error {
	wait := await.Loop{Limit: nodeStartTimeout, Interval: pollInterval}
	err := wait.Until(ctx, func(ctx context.Context) (bool, error) {
		if condition() {
			return true, nil
		}
		return false, in.machine.UnitFailure(ctx)
	})
	if _, stopped := errors.AsType[*await.StoppedError](err); stopped && ctx.Err() == nil {
		return fmt.Errorf("the node is not ready after %s: %s", nodeStartTimeout, setup.LastLogLine(ctx, "cairn"))
	}
	return err
}

// writeRoots waits for the agent, and writes the file with which clients on this machine verify the database. The CA
// exists as soon as one agent has attached to its node.
func (in *installer) writeRoots(ctx context.Context) error {
	agent := in.machine.Agent()
	var resp *clusterpb.GetAuthorityResponse
	err := in.awaitNode(ctx, func() bool {
		resp, _ = getAuthority(ctx, in.conn, agent.Group) // the units say more than the error
		return len(resp.Authorities) > 0 && agent.Answers()
	})
	if err != nil {
		return err
	}
	var roots []byte
	for _, a := range resp.Authorities {
		roots = append(roots, pki.EncodeCertificates(a.Certificate)...)
	}
	changed, err := setup.WriteFile(agent.RootsFile, string(roots), 0o644)
	in.changed = in.changed || changed
	return err
}

// parseClients returns the network of --clients, or else that of the machine.
func (in *installer) parseClients(text string) (netip.Prefix, error) {
	if text == "" {
		subnet, _ := in.machine.Subnet() // the check of the machine reports the error
		if subnet.IsSingleIP() {
			return subnet, fmt.Errorf("--clients: the network %s has no other machine: name a larger one", subnet)
		}
		return subnet, nil
	}
	network, err := netip.ParsePrefix(text)
	if err != nil {
		return network, fmt.Errorf("--clients: want a network such as 10.0.0.0/16")
	}
	return network.Masked(), nil
}
