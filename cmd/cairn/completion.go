package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/meta/operation"
	"github.com/cairndb/cairn/meta/policy"
)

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
			cli.CompleteFlag(c, f.Name, func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
				return nil, cobra.ShellCompDirectiveFilterDirs
			})
			return
		}
		cli.CompleteFlag(c, f.Name, cobra.NoFileCompletions)
	})
}

func listNodes(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
	resp, err := cl.ListNodes(ctx, &clusterpb.ListNodesRequest{Local: true})
	names := cli.DirectoryOf(cli.RecordsOf(resp))
	for _, n := range resp.GetNodes() {
		if r := n.Record; !liveness.IsFinal(r.State) {
			out = append(out, fmt.Sprintf("%s\tn%d at %s", names.Name(r.NodeId), r.NodeId, r.Address))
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
