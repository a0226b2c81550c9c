package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/policy"
)

// completeTimeout limits how long a shell waits for completions.
const completeTimeout = time.Second

// lister returns the possible values of an argument or flag, as known to the node at --host. Text after a tab describes
// the value.
type lister func(context.Context, clusterpb.ClusterClient) ([]string, error)

// completeArgs sets the completion of the command's arguments.
func completeArgs(c *cobra.Command, e env, list lister) { c.ValidArgsFunction = completer(e, list) }

// completeFlag sets the completion of an existing flag.
func completeFlag(c *cobra.Command, flag string, f cobra.CompletionFunc) {
	if err := c.RegisterFlagCompletionFunc(flag, f); err != nil {
		panic(err) // the flag does not exist, or has a completion already: a bug in this package
	}
}

// completeValues sets the completion of a flag with a fixed set of values.
func completeValues(c *cobra.Command, flag string, values ...string) {
	completeFlag(c, flag, cobra.FixedCompletions(values, cobra.ShellCompDirectiveNoFileComp))
}

// completer returns a completion that asks a node, and offers nothing if the node does not answer.
func completer(e env, list lister) cobra.CompletionFunc {
	return connCompleter(e, func(ctx context.Context, conn *grpc.ClientConn) ([]string, error) {
		return list(ctx, clusterpb.NewClusterClient(conn))
	})
}

// connCompleter is like completer, for values of another gRPC service.
func connCompleter(e env, list func(context.Context, *grpc.ClientConn) ([]string, error)) cobra.CompletionFunc {
	return func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		host := defaultHost(e)
		for name, value := range map[string]*string{"host": &host.address, "certs": &host.certs} {
			if f := c.Flags().Lookup(name); f != nil && f.Changed {
				*value = f.Value.String()
			}
		}
		conn, err := host.dial()
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		defer func() { _ = conn.Close() }()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(c.Context()), completeTimeout)
		defer cancel()
		all, err := list(ctx, conn)
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		given, _ := splitList(word)
		var out []string
		for _, s := range all {
			value, _, _ := strings.Cut(s, "\t")
			if !slices.Contains(args, value) && !slices.Contains(strings.Split(given, ","), value) {
				out = append(out, given+s)
			}
		}
		return out, cobra.ShellCompDirectiveNoFileComp
	}
}

// splitList splits a partly typed list, such as n1,n2,n, before its last element.
func splitList(word string) (given, last string) {
	i := strings.LastIndexByte(word, ',') + 1
	return word[:i], word[i:]
}

// disableFileCompletion disables file completion for all arguments and flags that are not files.
func disableFileCompletion(c *cobra.Command) {
	for _, sub := range c.Commands() {
		disableFileCompletion(sub)
	}
	if c.ValidArgsFunction == nil && !strings.Contains(c.Use, "FILE") {
		c.ValidArgsFunction = cobra.NoFileCompletions
	}
	c.LocalFlags().VisitAll(func(f *pflag.Flag) {
		if _, has := c.GetFlagCompletionFunc(f.Name); has || len(f.Annotations[cobra.BashCompSubdirsInDir]) > 0 ||
			strings.Contains(f.Usage, "`FILE`") {
			return
		}
		if strings.Contains(f.Usage, "`DIR`") {
			completeFlag(c, f.Name, func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
				return nil, cobra.ShellCompDirectiveFilterDirs
			})
			return
		}
		completeFlag(c, f.Name, cobra.NoFileCompletions)
	})
}

func listNodes(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
	names := directoryOf(recordsOf(resp))
	for _, n := range resp.GetNodes() {
		if r := n.Record; !liveness.IsFinal(r.State) {
			out = append(out, fmt.Sprintf("%s\tn%d at %s", names.name(r.NodeId), r.NodeId, r.Address))
		}
	}
	return out, err
}

func listAddresses(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
	names := directoryOf(recordsOf(resp))
	for _, n := range resp.GetNodes() {
		if r := n.Record; !liveness.IsFinal(r.State) && r.Address != "" {
			out = append(out, r.Address+"\t"+names.name(r.NodeId))
		}
	}
	return out, err
}

func listRanges(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListRanges(ctx, &clusterpb.ListRangesRequest{})
	for _, r := range resp.GetRanges() {
		out = append(out, fmt.Sprintf("r%d\tkeyspace %s, start key %q",
			r.Descriptor_.GetRangeId(), r.Keyspace, r.Descriptor_.GetStart()))
	}
	return out, err
}

func listOperations(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListOperations(ctx, &clusterpb.ListOperationsRequest{})
	for _, op := range resp.GetOperations() {
		out = append(out, fmt.Sprintf("%d\t%s", op.OpId, operation.Describe(op)))
	}
	return out, err
}

// listKeyspaces lists the keyspaces created by users.
func listKeyspaces(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListKeyspaces(ctx, &clusterpb.ListKeyspacesRequest{})
	for _, k := range resp.GetKeyspaces() {
		out = append(out, k.Name)
	}
	return out, err
}

// listAllKeyspaces is like listKeyspaces, but adds the built-in keyspaces, even if the node does not answer.
func listAllKeyspaces(ctx context.Context, cl clusterpb.ClusterClient) ([]string, error) {
	out, _ := listKeyspaces(ctx, cl)
	for ks := base.KeyspaceRoot; ks <= base.KeyspaceDefault; ks++ {
		out = append(out, ks.String())
	}
	return out, nil
}

// completePolicyKeys completes a policy assignment of the form KEY=VALUE. The only value that it offers is "default".
func completePolicyKeys(_ *cobra.Command, _ []string, word string) (out []string, _ cobra.ShellCompDirective) {
	if key, _, ok := strings.Cut(word, "="); ok {
		return []string{key + "=default"}, cobra.ShellCompDirectiveNoFileComp
	}
	for _, k := range policy.Keys() {
		if strings.HasPrefix(k.Name, word) {
			out = append(out, k.Name+"=\t"+k.About)
		}
	}
	return out, cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveNoSpace
}
