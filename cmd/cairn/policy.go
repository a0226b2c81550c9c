package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/policy"
)

// newPolicy returns the commands for policies.
func newPolicy(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "policy",
		Short: "Show and change cluster policies",
		Long: `Show and change cluster policies: the number and placement of replicas, when a node counts as failed,
and how many replicas move at a time. A keyspace can have its own placement, and inherits everything else from
the cluster. Cairn's own keyspaces (root, meta and sys) have their own number of replicas.`,
	}
	c.AddCommand(newPolicyShow(e), newPolicySet(e))
	return c
}

// policyScope holds the flags that select the policy of the cluster, a keyspace or a shard.
type policyScope struct{ keyspace, shard string }

func addPolicyScope(c *cobra.Command, e cli.Env, action string) *policyScope {
	s := new(policyScope)
	c.Flags().StringVar(&s.keyspace, "keyspace", "", action+" the keyspace `NAME` (default: the cluster)")
	c.Flags().StringVar(&s.shard, "shard", "", action+" one `SHARD`, such as orders/112")
	c.MarkFlagsMutuallyExclusive("keyspace", "shard")
	cli.CompleteFlag(c, "keyspace", cli.Completer(e, listAllKeyspaces))
	cli.CompleteFlag(c, "shard", cli.Completer(e, listShards))
	return s
}

// takeArgument lets the first argument select a keyspace, a shard group or a shard, unless it has the form KEY=VALUE.
// It returns the other arguments.
func (s *policyScope) takeArgument(args []string) (assignments []string, err error) {
	switch {
	case len(args) == 0 || strings.Contains(args[0], "="):
		return args, nil
	case args[0] == "" || s.name() != "": // an empty variable of a script must not select the whole cluster
		return args, cli.UsageErrorf("%q is not KEY=VALUE: give at most one name before the keys", args[0])
	case strings.Contains(args[0], "/"):
		s.shard = args[0]
	default:
		s.keyspace = args[0]
	}
	return args[1:], nil
}

func (s *policyScope) name() string { return cmp.Or(s.shard, s.keyspace) }

func (s *policyScope) get(
	ctx context.Context, cl clusterpb.ClusterClient,
) (*clusterpb.GetPolicyRequest, *clusterpb.GetPolicyResponse, error) {
	req := &clusterpb.GetPolicyRequest{Keyspace: s.keyspace}
	if s.shard != "" {
		group, n, err := findShard(ctx, cl, s.shard)
		if err != nil {
			return nil, nil, cli.JoinUsageErrors(err)
		}
		req.Keyspace, req.Shard = group, &n
	}
	resp, err := cl.GetPolicy(ctx, req)
	return req, resp, err
}

// buildChange returns the stored policy, and the request that applies assignments of the form KEY=VALUE to it.
func (s *policyScope) buildChange(
	ctx context.Context, cl clusterpb.ClusterClient, assignments []string,
) (*metapb.PolicyRecord, *clusterpb.SetPolicyRequest, error) {
	query, current, err := s.get(ctx, cl)
	if err != nil {
		return nil, nil, err
	}
	req := &clusterpb.SetPolicyRequest{
		Keyspace: query.Keyspace,
		Shard:    query.Shard,
		Policy:   proto.CloneOf(current.Stored),
	}
	problems := repeatedKeys(assignments)
	for _, a := range assignments {
		problems = append(problems, policy.Set(req.Policy, a))
	}
	return current.Stored, req, cli.JoinUsageErrors(problems...)
}

// repeatedKeys returns an error for each assignment that would silently replace an earlier one.
func repeatedKeys(assignments []string) (problems []error) {
	seen := map[string]bool{}
	for _, a := range assignments {
		key, _, _ := strings.Cut(a, "=")
		if seen[key] {
			problems = append(problems,
				fmt.Errorf("%s is given twice: give it once, and separate the elements of a list by commas", key))
		}
		seen[key] = true
	}
	return problems
}

func newPolicyShow(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "show [NAME]",
		Short: "Show a policy",
		Long: `Show the policy of the cluster, or of the keyspace, shard group or shard NAME. SET is "yes" if the
value was set there, and "no" if it is inherited or a default.`,
		Example: `  cairn policy show
  cairn policy show shards
  cairn policy show -o json | jq -r .values.replace_after.value`,
		Args: cobra.MaximumNArgs(1),
	}
	cli.CompleteArgs(c, e, listAllKeyspaces)
	scope := addPolicyScope(c, e, "show the policy of")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		if rest, err := scope.takeArgument(args); err != nil || len(rest) > 0 {
			return cli.UsageErrorf("unexpected argument %q: give at most one name, and no keys", args[0])
		}
		_, resp, err := scope.get(ctx, cl)
		if err != nil {
			return err
		}
		return out.policy(scope.name(), resp.Stored, resp.Effective)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

func newPolicySet(e cli.Env) *cobra.Command {
	var keys strings.Builder
	for _, k := range policy.Keys() {
		scope := k.Scope()
		if scope != "" {
			scope = " (" + scope + ")"
		}
		fmt.Fprintf(&keys, "  %-20s %s\n  %-20s   %s%s\n", k.Name, k.About, "", k.Values(), scope)
	}
	c := &cobra.Command{
		Use:   "set [NAME] KEY=VALUE…",
		Short: "Change a policy",
		Long: `Change the policy of the cluster, or of the keyspace, shard group or shard NAME. All given keys change
atomically. KEY=default resets a key. A shard can have its own constraints and leaders,
which replace those of its group.

` + keys.String() + `
A constraint is + (required), - (forbidden) or ~ (preferred), followed by a locality tier (region=eu) or an
attribute (ssd), and optionally by the number of replicas that it applies to (:2; default: all). A policy that
the current nodes cannot satisfy is rejected. If they can satisfy it only in part, the command prints a warning.`,
		Example: `  cairn policy set replace_after=10m snapshot_rate=32MiB
  cairn policy set shards replicas=5 constraints=+region=eu:3,-zone=a,~ssd --dry-run
  cairn policy set shards constraints=default
  cairn policy set orders/112 constraints=+dedicated`,
		Args: cobra.MinimumNArgs(1),
	}
	scope := addPolicyScope(c, e, "change the policy of")
	c.ValidArgsFunction = completePolicyKeys
	dry, guard := dryRunFlag(c), addWeakeningGuard(c, e)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		args, err := scope.takeArgument(args)
		if err != nil {
			return err
		}
		if len(args) == 0 {
			return cli.UsageErrorf("nothing to change in %s: add KEY=VALUE", scope.name())
		}
		before, req, err := scope.buildChange(ctx, cl, args)
		if err != nil {
			return err
		}
		err = guard.check(out, *dry, func() ([]*clusterpb.Weakening, error) {
			if proto.Equal(before.Placement, req.Policy.Placement) {
				return nil, nil
			}
			req.DryRun = true
			resp, err := cl.SetPolicy(ctx, req)
			return resp.GetWeakened(), err
		})
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(c.Context(), cli.ChangeTimeout) // the operator may have taken a while
		defer cancel()
		req.DryRun = *dry
		resp, err := cl.SetPolicy(ctx, req)
		if err != nil {
			return err
		}
		out.warnOfWeakenings(e, resp.Weakened)
		for _, w := range resp.Warnings {
			fmt.Fprintf(e.Err, "warning: %s\n", w)
		}
		return out.policyChange(scope.name(), before, resp.Policy, resp.Warnings, *dry)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

// policyView is the output for a policy. Scripts rely on its JSON: fields may only be added.
type policyView struct {
	Keyspace   string               `json:"keyspace"` // empty: the policy of the cluster
	Generation uint64               `json:"generation"`
	Values     map[string]policyKey `json:"values"`
	Shards     []uint32             `json:"shards,omitempty"` // the shards that have their own policy
}

type policyKey struct {
	Value string `json:"value"`
	Set   bool   `json:"set"` // false if the value is inherited or a default
}

func (p printer) policy(ks string, stored, effective *metapb.PolicyRecord) error {
	v := policyView{Keyspace: ks, Generation: stored.GetGeneration(), Values: map[string]policyKey{}}
	rows := [][]string{{"KEY", "VALUE", "SET", "DESCRIPTION"}}
	for _, k := range policy.Keys() {
		if ks != "" && !k.PerKeyspace || k.GroupOnly && stored.GetShardGroup() == "" ||
			k.PartitionedOnly && stored.GetShardGroup() != "" && k.Get(effective) == "default" {
			continue
		}
		set := k.Get(stored) != k.Get(&metapb.PolicyRecord{})
		value := k.Get(effective)
		if value == "default" { // the key is unset, even in the effective policy
			value = ""
		}
		v.Values[k.Name] = policyKey{value, set}
		rows = append(rows, []string{k.Name, orDash(policy.Abbreviate(value)), yesNo(set), k.About})
	}
	for _, s := range stored.GetShards() {
		v.Shards = append(v.Shards, s.Shard)
	}
	if err := p.Rows(v, rows); err != nil || p.JSON || len(v.Shards) == 0 {
		return err
	}
	return p.Value(nil, "\nshards with their own policy: %s (cairn policy show %s)\n",
		strings.Trim(fmt.Sprint(v.Shards), "[]"), cli.ShardName(ks, v.Shards[0]))
}

// policyChangeView is the output of a policy change. Scripts rely on its JSON: fields may only be added.
type policyChangeView struct {
	Keyspace   string              `json:"keyspace"`
	Generation uint64              `json:"generation"`
	Changed    map[string][]string `json:"changed"` // key: old and new value
	Warnings   []string            `json:"warnings"`
	DryRun     bool                `json:"dry_run"`
}

func (p printer) policyChange(ks string, before, after *metapb.PolicyRecord, warnings []string, dry bool) error {
	v := policyChangeView{
		Keyspace:   ks,
		Generation: after.GetGeneration(),
		Changed:    map[string][]string{},
		Warnings:   append([]string{}, warnings...),
		DryRun:     dry,
	}
	var b strings.Builder
	for _, k := range policy.Keys() {
		if old, now := k.Get(before), k.Get(after); old != now {
			v.Changed[k.Name] = []string{old, now}
			fmt.Fprintf(&b, "%s: %s -> %s\n", k.Name, policy.Abbreviate(old), policy.Abbreviate(now))
		}
	}
	if p.JSON {
		return p.Encode(v)
	}
	switch {
	case len(v.Changed) == 0:
		b.WriteString("no change\n")
	case dry:
		b.WriteString("dry run: nothing was changed\n")
	}
	_, err := io.WriteString(p.Writer, b.String())
	return err
}
