package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// runWithClient makes a command run f with a client of the node at --host. It adds the flags --host and -o.
func runWithClient(
	c *cobra.Command,
	e cli.Env,
	timeout time.Duration,
	f func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error,
) {
	runWithConn(c, e, timeout, func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		return f(ctx, clusterpb.NewClusterClient(conn), args, out)
	})
}

// runWithConn is like runWithClient, for commands that use a gRPC service other than clusterpb.Cluster.
func runWithConn(
	c *cobra.Command,
	e cli.Env,
	timeout time.Duration,
	f func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error,
) {
	host := cli.AddHostFlags(c, e)
	output := addOutputFlag(c)
	c.RunE = func(c *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(c.Context(), timeout)
		defer cancel()
		conn, err := host.Dial()
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		out.nodes = cli.FetchDirectory(ctx, clusterpb.NewClusterClient(conn))
		err = f(ctx, conn, args, out)
		var usage *cli.UsageError
		var coded *cli.ExitError
		if err == nil || errors.As(err, &usage) || errors.As(err, &coded) {
			return err
		}
		explained := host.Explain(strings.TrimPrefix(c.CommandPath(), "cairn "), err)
		if unreachable := (*cli.NoResponseError)(nil); errors.As(err, &unreachable) {
			return explained // without node names, which would need another request to the unreachable node
		}
		return errors.New(out.nodes.WithNames(explained.Error()))
	}
}

// outputFlag is the -o flag.
type outputFlag struct{ format string }

func addOutputFlag(c *cobra.Command) *outputFlag {
	o := &outputFlag{}
	c.Flags().StringVarP(&o.format, "output", "o", "table", "print the result in `FORMAT`: table or json")
	cli.CompleteValues(c, "output", "table", "json")
	return o
}

func (o *outputFlag) printer(e cli.Env) (printer, error) {
	if o.format != "table" && o.format != "json" {
		return printer{}, cli.UsageErrorf("-o: unknown output format %q (valid: table, json)", o.format)
	}
	return printer{Output: cli.Output{Writer: e.Out, JSON: o.format == "json"}}, nil
}

// printer prints the results of commands. The file of each command adds the methods for its own results.
type printer struct {
	cli.Output
	nodes *cli.Directory // if nil, nodes are printed by ID instead of by name
}

// location formats the place of a finding, such as "r104 of orders on n2". It omits the parts that are zero.
func (p printer) location(id uint64, keyspace string, node uint64) string {
	s := keyspace
	if group, number := p.nodes.Shard(id); group != "" {
		s = cli.ShardName(group, number)
	} else if id != 0 {
		s = fmt.Sprintf("r%d", id)
		if keyspace != "" {
			s += " of " + keyspace
		}
	}
	switch {
	case node != 0 && s == "":
		s = p.nodes.Name(node)
	case node != 0:
		s += " on " + p.nodes.Name(node)
	}
	return s
}

// rangeLabel returns the name by which users know a range, such as r104, or orders/112 if it is a shard.
func (p printer) rangeLabel(id uint64) string { return p.location(id, "" /* keyspace */, 0 /* node */) }

func dryRunFlag(c *cobra.Command) *bool {
	return c.Flags().Bool("dry-run", false, "show the result without changing anything")
}

// confirm asks a question. Without a terminal, the answer is no.
func confirm(stdin io.Reader, stderr io.Writer, question string) bool {
	if _, ok := terminalOf(stdin); !ok {
		return false
	}
	fmt.Fprintf(stderr, "%s [y/N] ", question)
	answer, _ := bufio.NewReader(stdin).ReadString('\n') // no answer is no
	return strings.HasPrefix(strings.ToLower(answer), "y")
}

// runWithTrust is like runWithClient, for the service Trust.
func runWithTrust(
	c *cobra.Command, e cli.Env,
	f func(ctx context.Context, cl clusterpb.TrustClient, args []string, out printer) error,
) {
	action := func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error {
		return f(ctx, clusterpb.NewTrustClient(conn), args, out)
	}
	runWithConn(c, e, cli.ChangeTimeout, action)
}

// groupTimeout limits commands whose duration grows with the size of a group, which may have 100,000 shards.
const groupTimeout = 15 * time.Minute
