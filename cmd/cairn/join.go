package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/node/membership"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/shard/profile"
)

// This file has cairn join, and what cairn setup shares with it.

// nodeStartTimeout limits the wait for a new node to answer, and then to become a member.
const nodeStartTimeout = time.Minute

func newJoin(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "join HOST:PORT [NAME]",
		Short: "Add this machine to a cluster",
		Long: `Check this machine, write its settings, start its node, and wait until it is a member of the cluster at
HOST:PORT. cairn setup prints the whole command, and so does cairn setup --print-join on any member. The flags are all
that is written: the machine takes no settings from the cluster. It is safe to repeat the command.

With NAME, the machine runs the agent cairn-NAME, which must be installed on it. Otherwise it runs no database, and can
be a witness.

If the database has only one copy, it grows, and the command waits for the new copies. The second machine gets an
observer, which follows but never takes over. With the third machine, the database has three copies, and fails over.

With --replace-lost, the machine takes the place of a lost one that had its address. If the lost machine had another
address, name it, as in --replace-lost=db3. The lost machine can never return with its store, and its copies are made
again from the others. The other machines must have a quorum. The command refuses to retire a machine that has the only
copy of a shard that is in sync, or another machine than the one that you have named.`,
		Example: `  CAIRN_TOKEN=… cairn join 10.0.0.1:7400
  CAIRN_TOKEN=… cairn join 10.0.0.1:7400 postgres --backup s3://bucket/shop --virtual-ip 10.0.0.100
  CAIRN_TOKEN=… cairn join 10.0.0.1:7400 valkey --set bin_dir=/opt/valkey/bin
  CAIRN_TOKEN=… cairn join 10.0.0.1:7400 valkey --shards 12 --set memory=16GB
  CAIRN_TOKEN=… cairn join 10.0.0.1:7400 postgres --replace-lost
  CAIRN_TOKEN=… cairn join 10.0.0.1:7400 postgres --replace-lost=db3`,
		Args: cobra.RangeArgs(1, 2),
	}
	flags := addMachineFlags(c)
	c.Flags().Lookup("shards").Usage = "the database has `N` shards, each of which needs a port on this machine"
	lost := c.Flags().String("replace-lost", "",
		"retire the lost machine that had this address; as --replace-lost=`NAME`, that machine, at any address")
	c.Flags().Lookup("replace-lost").NoOptDefVal = lostAtThisAddress
	c.RunE = func(c *cobra.Command, args []string) error {
		if err := membership.CheckAddress(args[0]); err != nil {
			return cli.UsageErrorf("%w: give the HOST:PORT of a member", err)
		}
		token := e.Getenv(cli.TokenEnv)
		if _, err := pki.ParseToken(token); err != nil && (token != "" || !setup.HasStore()) {
			return cli.UsageErrorf("$%s: %w: get the whole command with cairn setup --print-join", cli.TokenEnv, err)
		}
		agent, err := findAgent(c, args[1:])
		if err != nil {
			return err
		}
		in, err := flags.installer(c, e, agent, args[0])
		if err != nil {
			return err
		}
		in.machine.Token = token
		ctx, stop := signal.NotifyContext(c.Context(), syscall.SIGHUP) // a lost terminal must not skip EndReplaceLost
		defer stop()
		return explainLocal(c, in.join(ctx, *lost))
	}
	return c
}

// join makes this machine a member. lost is the value of --replace-lost.
func (in *installer) join(ctx context.Context, lost string) error {
	if err := in.check(ctx, nil /* more */); err != nil || in.checkOnly {
		return err
	}
	if in.isMember(ctx) { // a member needs no token
		in.machine.Token = ""
	} else {
		in.machine.ReplaceLost = lost != ""
		if lost != lostAtThisAddress {
			in.machine.LostNode = lost
		}
	}
	err := in.start(ctx)
	if in.conn != nil {
		defer func() { _ = in.conn.Close() }()
	}
	if err == nil {
		err = in.awaitAdmission(ctx)
	}
	if err := errors.Join(err, in.machine.EndReplaceLost(ctx, err == nil /* hasJoined */)); err != nil {
		return err
	}
	if own := identityOf(ctx, in.conn).GetClusterId(); own != 0 && in.cluster != 0 && own != in.cluster {
		return fmt.Errorf("this machine is a member of another cluster than %s: if that cluster is gone, stop the "+
			"units, move %s and the data of its database away, and repeat the command", in.machine.Join, cli.UsualStore)
	}
	if err := in.removeLost(ctx, lost); err != nil {
		return err
	}
	if in.machine.Agent != nil {
		if err := in.awaitAgent(ctx); err != nil {
			return err
		}
		if err := in.awaitAttached(ctx); err != nil {
			return err
		}
	}
	if repository := in.machine.Repository(); repository != nil { // only a member gets the keys
		in.sayf("testing the repository")
		if _, err := in.machine.Ask(ctx, profile.StepJoined, nil /* secrets */); err != nil {
			return fmt.Errorf("this machine has joined, but cannot use %s: %w: remove the cause, and repeat the "+
				"command", repository, err)
		}
	}
	if in.machine.Agent != nil {
		if err := in.grow(ctx); err != nil {
			return fmt.Errorf("this machine has joined, but has no copy of the database yet: %w", err)
		}
	}
	view := map[string]any{"changed": in.changed, "address": in.machine.Endpoint()}
	return in.out.Value(view, "this machine is a member of the cluster, at %s\n", in.machine.Endpoint())
}

// machineFlags are the local settings of a machine.
type machineFlags struct {
	address, virtualIP  string
	backup, restoreFrom string
	set                 []string
	shards              int
	check, yes          bool
	output              *outputFlag
}

func addMachineFlags(c *cobra.Command) *machineFlags {
	f := &machineFlags{output: addOutputFlag(c)}
	cli.DescribeExit(c, cli.ExitUsage, "The command line is invalid, or a check has failed. Nothing was written.")
	c.Flags().StringVar(&f.address, "address", "",
		"the `IP` at which the other machines reach this one (default: that of its route to them)")
	c.Flags().BoolVar(&f.check, "check", false, "only check the machine, and write nothing")
	c.Flags().StringVar(&f.virtualIP, "virtual-ip", "", "give this `IP` to the machine with the primary")
	c.Flags().StringVar(&f.backup, "backup", "",
		"keep encrypted backups in `REPOSITORY`: a directory that all machines mount, "+
			"or s3://BUCKET/PATH with the optional parameters endpoint, region, style=path, ca and keys=auto")
	c.Flags().StringVar(&f.restoreFrom, "restore-from", "",
		"for a clone, read the backups in `REPOSITORY`, and never write to it")
	c.Flags().IntVar(&f.shards, "shards", 0,
		"spread the keys over `N` shards, a number that cannot change later; --check prints the database's other limits")
	c.Flags().StringArrayVar(&f.set, "set", nil,
		"add `KEY=VALUE` to the agent's file, such as bin_dir=DIR; the flag can be repeated")
	c.Flags().BoolVarP(&f.yes, "yes", "y", false, "stop an empty server that has the database's port without asking")
	return f
}

// findAgent returns the agent that the optional argument names, or nil. It refuses the flags that would have no effect
// with that agent.
func findAgent(c *cobra.Command, name []string) (agent *installed.Agent, err error) {
	var p profile.Profile
	lacks := "needs the name of a database"
	if len(name) > 0 {
		if agent, err = installed.Find(c.Context(), name[0]); err != nil {
			return nil, cli.JoinUsageErrors(err)
		}
		p, lacks = agent.Profile, "is not supported by "+agent.Program()
	}
	supported := map[string]bool{
		"set":          agent != nil,
		"virtual-ip":   agent != nil,
		"replicas":     agent != nil,
		"shards":       p.Sharding != nil,
		"witnesses":    p.Witnesses,
		"database":     p.Creates == profile.CreatesDatabase,
		"user":         p.Creates == profile.CreatesUser,
		"clients":      p.AdmitsClients(),
		"backup":       p.Backups,
		"restore-from": p.Backups,
		"recover":      p.Backups,
		"take-over":    p.Backups,
		"to-time":      p.Backups,
	}
	var problems []error
	for _, flag := range slices.Sorted(maps.Keys(supported)) {
		if !supported[flag] && c.Flags().Changed(flag) {
			problems = append(problems, fmt.Errorf("--%s %s", flag, lacks))
		}
	}
	return agent, cli.JoinUsageErrors(problems...)
}

// installer parses the flags. agent may be nil, and join is empty on the first machine.
func (f *machineFlags) installer(c *cobra.Command, e cli.Env, agent *installed.Agent, join string) (*installer, error) {
	m := &setup.Machine{Join: join, Agent: agent, Shards: f.shards}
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
		m.Backup, err = profile.ParseRepository(f.backup)
		return err
	})
	parse("restore-from", f.restoreFrom, func() (err error) {
		m.RestoreFrom, err = profile.ParseRepository(f.restoreFrom)
		return err
	})
	if c.Flags().Changed("shards") {
		parse("shards", fmt.Sprint(f.shards), func() error { return agent.CheckShards(f.shards) })
	}
	m.Keys, err = setup.ParseKeys(f.set)
	if err != nil {
		problems = append(problems, fmt.Errorf("--set: %w", err))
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

// check checks the machine. If that succeeds, it runs more, which may be nil, and then frees the database's port.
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
		if report.Obstacle != "" {
			in.sayf("%s: the command would offer to stop and disable it", report.Obstacle)
		}
		view := map[string]any{"changed": false, "warnings": append([]string{}, report.Warnings...)}
		return in.out.Value(view, "all checks have passed\n")
	}
	if report.Obstacle == "" {
		return nil
	}
	if !in.yes && !confirm(in.stdin, in.env.Err, report.Obstacle+". Stop and disable it? Its files stay.") {
		return cli.UsageErrorf("ports: %s: add --yes to stop and disable it", report.Obstacle)
	}
	in.changed = true
	_, err := in.machine.Ask(ctx, profile.StepClear, nil /* secrets */)
	return err
}

// start writes the files, starts the units, and waits until the node answers. The caller closes in.conn.
func (in *installer) start(ctx context.Context) error {
	wasMember := in.isMember(ctx)
	written, err := in.machine.WriteFiles(ctx)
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
	return in.awaitReason(ctx, func() (bool, string, error) { return condition(), "", nil })
}

// awaitReason is like awaitNode, but poll can fail, and can tell why it is not done. Each new reason is printed.
func (in *installer) awaitReason(ctx context.Context, poll func() (done bool, reason string, _ error)) error {
	var printed string
	wait := await.Loop{Limit: nodeStartTimeout, Interval: pollInterval}
	err := wait.Until(ctx, func(ctx context.Context) (bool, error) {
		done, reason, err := poll()
		if done || err != nil {
			return done, err
		}
		if reason != "" && reason != printed {
			printed = reason
			in.sayf("waiting: %s", reason)
		}
		return false, in.machine.UnitFailure(ctx)
	})
	if _, stopped := errors.AsType[*await.StoppedError](err); stopped && ctx.Err() == nil {
		return fmt.Errorf("the node is not ready after %s: %s", nodeStartTimeout,
			cmp.Or(printed, setup.LastLogLine(ctx, "cairn")))
	}
	return err
}

// awaitAgent waits for the agent, and writes the file with which clients on this machine verify the database.
func (in *installer) awaitAgent(ctx context.Context) error {
	m := in.machine
	if err := in.awaitNode(ctx, m.AgentAnswers); err != nil || m.RootsFile() == "" {
		return err
	}
	var roots string
	err := in.awaitNode(ctx, func() bool {
		roots, _ = m.Agent.Roots(ctx, in.conn) // the units say more than the error
		return roots != ""
	})
	if err != nil {
		return err
	}
	changed, err := setup.WriteFile(m.RootsFile(), roots, 0o644)
	in.changed = in.changed || changed
	return err
}
