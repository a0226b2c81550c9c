package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
)

// runWithClient makes a command run f with a client of the node at --host. It adds the flags --host and -o.
func runWithClient(
	c *cobra.Command,
	e env,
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
	e env,
	timeout time.Duration,
	f func(ctx context.Context, conn *grpc.ClientConn, args []string, out printer) error,
) {
	host := addHostFlags(c, e)
	output := addOutputFlag(c)
	c.RunE = func(c *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(c.Context(), timeout)
		defer cancel()
		conn, err := host.dial()
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close() }()
		out.nodes = fetchDirectory(ctx, clusterpb.NewClusterClient(conn))
		err = f(ctx, conn, args, out)
		var usage *usageError
		var coded *exitError
		if err == nil || errors.As(err, &usage) || errors.As(err, &coded) {
			return err
		}
		explained := host.explain(strings.TrimPrefix(c.CommandPath(), "cairn "), err)
		if unreachable := (*noResponseError)(nil); errors.As(err, &unreachable) {
			return explained // without node names, which would need another request to the unreachable node
		}
		return errors.New(out.nodes.withNames(explained.Error()))
	}
}

// outputFlag is the -o flag.
type outputFlag struct{ format string }

func addOutputFlag(c *cobra.Command) *outputFlag {
	o := &outputFlag{}
	c.Flags().StringVarP(&o.format, "output", "o", "table", "print the result in `FORMAT`: table or json")
	completeValues(c, "output", "table", "json")
	return o
}

func (o *outputFlag) printer(e env) (printer, error) {
	if o.format != "table" && o.format != "json" {
		return printer{}, usageErrorf("-o: unknown output format %q (valid: table, json)", o.format)
	}
	return printer{resultOutput: resultOutput{writer: e.out, json: o.format == "json"}}, nil
}

// printer prints the results of commands. The file of each command adds the methods for its own results.
type printer struct {
	resultOutput
	nodes *nodeDirectory // if nil, nodes are printed by ID instead of by name
}

// resultOutput prints results as a table or as JSON.
type resultOutput struct {
	writer io.Writer
	json   bool
}

// rows prints a table. With -o json, it prints view instead.
func (o resultOutput) rows(view any, rows [][]string) error {
	if o.json {
		return o.encode(view)
	}
	tw := tabwriter.NewWriter(o.writer, 0, 0, 2, ' ', 0)
	for _, row := range rows {
		if _, err := fmt.Fprintln(tw, strings.Join(row, "\t")); err != nil {
			return err
		}
	}
	return tw.Flush()
}

// value prints a formatted text. With -o json, it prints view instead.
func (o resultOutput) value(view any, format string, args ...any) error {
	if o.json {
		return o.encode(view)
	}
	_, err := fmt.Fprintf(o.writer, format, args...)
	return err
}

// encode prints view as JSON.
func (o resultOutput) encode(view any) error {
	enc := json.NewEncoder(o.writer)
	enc.SetEscapeHTML(false)
	enc.SetIndent("", "  ")
	return enc.Encode(view)
}
