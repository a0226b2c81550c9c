package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision"
)

const setupHelp = `Check this machine, write its settings, create a secure cluster, and print the command for the other
machines. Then wait until they have joined. It needs root, systemd and Cairn's package. It is safe to repeat the command.

With NAME, the machines also run a database, such as postgres or valkey. Any agent whose program cairn-NAME is installed
will do: "cairn-NAME profile" prints what the command learns from it. When the machines have joined, the command applies
/etc/cairn/cluster.yaml, takes the first backup, and prints how to connect. Later changes go into that file, and then
through cairn apply. A flag that the database does not support is refused.

With --replicas 1, the database starts on this machine alone. It gets a second copy when a second machine joins, and
survives the loss of any machine when a third has joined.

With --shards, the database spreads its keys over that many shards, and Cairn spreads the shards over all machines that
join. Shard N listens on the database's port plus N. The number is fixed, because these shards cannot be split. Such a
database may lack some commands: for Valkey, plain PUBLISH is refused, and applications use SPUBLISH.

The keys of a bucket come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from a prompt. The command generates the
application's password and the passphrase of the backups, and writes both to /etc/cairn/recovery.txt.

With --recover, the database comes from the backups of another cluster. It is a clone, which only reads that repository,
and has no backups. After a disaster, add --take-over, so that it continues the backups of the lost cluster.`

func newSetup(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "setup [NAME]",
		Short: "Create a cluster on this machine and others",
		Long:  setupHelp,
		Example: `  cairn setup
  cairn setup --print-join
  cairn setup postgres --database shop --backup s3://bucket/shop --virtual-ip 10.0.0.100
  cairn setup postgres --backup 's3://bucket/shop?endpoint=minio.example.com:9000&style=path'
  cairn setup postgres --replicas 1
  cairn setup postgres --replicas 2 --witnesses 1 --backup /mnt/backups --set wal_directory=/mnt/wal
  cairn setup postgres --recover recovery.txt --to-time 2026-03-01T14:05:00Z
  cairn setup postgres --recover recovery.txt --take-over
  cairn setup valkey --user shop --set bin_dir=/usr/local/bin
  cairn setup valkey --shards 12 --set memory=8GB`,
		Args: cobra.MaximumNArgs(1),
	}
	flags, database := addMachineFlags(c), addDatabaseFlags(c)
	noWait := c.Flags().Bool("no-wait", false,
		"return after printing the command for the other machines; repeat this one when they have joined")
	printJoin := c.Flags().Bool("print-join", false, "only print the command with which one more machine can join")
	c.RunE = func(c *cobra.Command, args []string) error {
		agent, err := findAgent(c, args)
		switch {
		case err != nil:
			return err
		case *printJoin && agent != nil:
			return cli.UsageErrorf("--print-join takes no NAME: it prints the settings of this machine")
		case *printJoin:
			return explainLocal(c, printJoinCommand(c.Context(), e, flags.output))
		}
		in, err := flags.installer(c, e, agent, "" /* join */)
		if err != nil {
			return err
		}
		if agent == nil {
			return explainLocal(c, in.setUpCluster(c.Context(), *noWait))
		}
		s, err := database.parse(in)
		if err != nil {
			return err
		}
		return explainLocal(c, s.run(c.Context(), *noWait))
	}
	return c
}

func printJoinCommand(ctx context.Context, e cli.Env, output *outputFlag) error {
	out, err := output.printer(e)
	if err != nil {
		return err
	}
	command, err := setup.ReadJoinCommand()
	if err != nil {
		return err
	}
	file, keys, err := setup.KeysBeyond(command)
	if err != nil {
		return err
	}
	if len(keys) > 0 {
		fmt.Fprintf(e.Err, "warning: the command lacks later changes of %s: give the new machine the same %s\n",
			file, strings.Join(keys, ", "))
	}
	conn, err := dialLocalNode()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	token, err := createToken(ctx, conn, 1)
	if err != nil {
		return err
	}
	return out.Value(map[string]any{"join": command, "token": token}, "%s=%s %s\n", cli.TokenEnv, token, command)
}

func createToken(ctx context.Context, conn *grpc.ClientConn, uses int) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, cli.ChangeTimeout)
	defer cancel()
	resp, err := clusterpb.NewTrustClient(conn).CreateToken(ctx, &clusterpb.CreateTokenRequest{Uses: uint32(uses)})
	return resp.GetToken(), err
}

func (in *installer) setUpCluster(ctx context.Context, noWait bool) error {
	const machines = 3
	if err := in.check(ctx, nil /* more */); err != nil || in.checkOnly {
		return err
	}
	if err := in.found(ctx); err != nil {
		return err
	}
	defer func() { _ = in.conn.Close() }()
	if done, err := in.invite(ctx, machines, clusterServesAlready, noWait); done || err != nil {
		return err
	}
	if err := provision.New(provisionConfig(ctx, in.env, in.conn)).AwaitReplicated(ctx); err != nil {
		return err
	}
	return in.out.Value(map[string]any{"changed": in.changed},
		"the cluster survives the loss of any one machine\nnext: cairn status, and cairn user add for each client\n")
}

// found starts the node, and makes it create a cluster unless it has one. The node's file never says so, because the
// node would then create a second cluster after the loss of its disk.
func (in *installer) found(ctx context.Context) error {
	if err := in.start(ctx); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, initTimeout)
	defer cancel()
	if !in.isMember(ctx) {
		in.changed = true
		if _, err := clusterpb.NewClusterClient(in.conn).Init(ctx, &clusterpb.InitRequest{}); err != nil {
			return fmt.Errorf("create the cluster: %w", err)
		}
		in.sayf("created the cluster")
	}
	return waitServing(ctx, in.conn)
}

// invite prints the command for the machines that are missing, and then the choices of a user who does not have them.
// With noWait, that is the result of the command, and it reports that the command is done.
func (in *installer) invite(ctx context.Context, machines int, choices string, noWait bool) (done bool, _ error) {
	members, err := fetchMembers(ctx, clusterpb.NewClusterClient(in.conn))
	missing := machines - len(members)
	if err != nil || missing <= 0 {
		return false, err
	}
	token, err := createToken(ctx, in.conn, missing)
	if err != nil {
		return false, err
	}
	text := fmt.Sprintf("On %s, run this within an hour:\n\n  %s=%s %s\n",
		cli.Plural(missing, "more machine", "more machines"), cli.TokenEnv, token, in.machine.JoinCommand())
	if choices != "" {
		text += "\n" + choices
	}
	if noWait {
		view := map[string]any{"changed": in.changed, "join": in.machine.JoinCommand(), "token": token}
		return true, in.out.Value(view, "%s", text)
	}
	in.sayf("\n%s", text)
	p := provision.New(provisionConfig(ctx, in.env, in.conn))
	return false, p.Await(ctx, func(ctx context.Context) (string, error) {
		members, err := fetchMembers(ctx, clusterpb.NewClusterClient(in.conn))
		if len(members) >= machines {
			return "", nil
		}
		reason := fmt.Sprintf("%d of %d machines have joined", len(members), machines)
		if choices != "" {
			reason += "; if you have no more, see the choices above"
		}
		return reason, err
	})
}
