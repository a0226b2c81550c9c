package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/cmd/cairn/internal/declaration"
)

// exitUnapplied is the exit code of cairn apply --dry-run if the cluster differs from the declaration.
const exitUnapplied = 3

const applyHelp = `Make the cluster match a declaration:

  version: 1
  groups:
    pg:
      storage: postgres
      policy: {replicas: 3, full_backups: 0 2 * * SUN}
      settings: {tls: on, sizing: auto, parameters: {max_connections: 200}}
      objects:
        roles: {shop: {password: "${secret:shop}"}}
        databases: {shop: {owner: shop, extensions: [pg_trgm]}}

The command checks the whole file, and prints each difference with its cost. It then sets the policies, rolls out the
settings, creates the groups and declares their objects, and waits for each step. If it is interrupted, run it again.

Omitting something removes nothing. null resets a key, and absent: true removes an object.`

func newApply(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "apply",
		Short: "Make the cluster match a declaration",
		Long:  applyHelp,
		Example: `  cairn apply -f cluster.yaml --dry-run
  cairn apply -f cluster.yaml
  cairn apply -f cluster.yaml --at 03:00`,
		Args: cobra.NoArgs,
	}
	cli.DescribeExit(c, cli.ExitUsage, "The command line or the declaration is invalid, and nothing was done.")
	cli.DescribeExit(c, exitUnapplied, "With --dry-run: the cluster differs from the declaration.")
	cli.DescribeExit(c, exitUnsuccessful, "A rollout has failed. The steps before it are done.")
	path := c.Flags().StringP("file", "f", "",
		"read the declaration from `FILE`, or from the standard input if FILE is - (required)")
	_ = c.MarkFlagRequired("file") // the flag was just defined
	confirmed := c.Flags().StringArray("yes-delete-all-of", nil,
		"confirm that the database `NAME`, which is declared absent, may be deleted; can be repeated")
	limit := c.Flags().Duration("timeout", 0, "stop after this `DURATION`; a rollout continues (default: no limit)")
	dry, gates := dryRunFlag(c), addGateFlags(c)
	var file *declaration.File
	c.PreRunE = func(c *cobra.Command, _ []string) error {
		text, err := readDocument(c, *path)
		if err == nil {
			file, err = declaration.Parse(*path, text)
		}
		return cli.JoinUsageErrors(cli.Flatten(err)...)
	}
	runWithConn(c, e, cli.WaitTimeout, func(ctx context.Context, conn *grpc.ClientConn, _ []string, out printer) error {
		a := newApplier(e, conn, out.nodes, file)
		a.dryRun, a.deleteAllOf = *dry, *confirmed
		var err error
		a.gates, err = gates.policy()
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, cmp.Or(*limit, cli.WaitTimeout))
		defer cancel()
		changes, err := a.apply(ctx, out.changeTable)
		if err != nil {
			return err
		}
		if err := out.applied(changes, *dry); err != nil || !*dry || len(changes) == 0 {
			return err
		}
		return cli.ExitErrorf(exitUnapplied, "dry run: the cluster differs from %s", *path)
	})
	addAtFlag(c, e)
	return c
}

// change is a difference between a declaration and the cluster. Scripts rely on its JSON: fields may only be added.
type change struct {
	Path string `json:"path"`
	Old  string `json:"old"`
	New  string `json:"new"`
	Cost string `json:"cost"` // empty: it takes effect at once
}

// applyStep carries out some changes. It can be repeated.
type applyStep struct {
	what    string
	changes []change
	run     func(context.Context) error
}

// applier applies one declaration. apply_plan.go compares it with the cluster.
type applier struct {
	env          cli.Env
	cluster      clusterpb.ClusterClient
	declarations clusterpb.DeclarationsClient
	names        *cli.Directory
	file         *declaration.File

	gates       *metapb.RolloutPolicy // nil: the defaults
	deleteAllOf []string
	dryRun      bool

	problems []error // of the declaration
	lastWait string  // the last reason for waiting that was printed
}

func newApplier(e cli.Env, conn *grpc.ClientConn, names *cli.Directory, file *declaration.File) *applier {
	return &applier{
		env:          e,
		cluster:      clusterpb.NewClusterClient(conn),
		declarations: clusterpb.NewDeclarationsClient(conn),
		names:        names,
		file:         file,
	}
}

// apply returns the differences that it has found. It shows them before it changes anything.
func (a *applier) apply(ctx context.Context, show func([]change) error) (changes []change, _ error) {
	ctx = cli.WithoutNotices(ctx) // each step says itself what it waits for
	if !a.dryRun {
		unlock, err := a.lock(ctx)
		if err != nil {
			return nil, err
		}
		defer unlock()
	}
	steps, err := a.plan(ctx)
	if err := cmp.Or(err, cli.JoinUsageErrors(a.problems...)); err != nil {
		return nil, err
	}
	for _, s := range steps {
		changes = append(changes, s.changes...)
	}
	if err := show(changes); err != nil || a.dryRun {
		return changes, err
	}
	for i, s := range steps {
		fmt.Fprintf(a.env.Err, "step %d of %d: %s\n", i+1, len(steps), s.what)
		if err := s.run(ctx); err != nil {
			fmt.Fprintf(a.env.Err, "stopped at step %d; the steps before it are done\n", i+1)
			return nil, err
		}
	}
	return changes, nil
}

// lock waits until no other apply runs, and keeps others waiting until unlock is called.
func (a *applier) lock(ctx context.Context) (unlock func(), _ error) {
	req := &clusterpb.LockDeclarationsRequest{Id: rand.Text(), Holder: author()}
	var ttl time.Duration
	err := a.await(ctx, 0 /* limit */, func(ctx context.Context) (string, error) {
		resp, err := a.declarations.LockDeclarations(ctx, req)
		ttl = time.Duration(resp.GetTtlMicros()) * time.Microsecond
		if resp.GetHeld() {
			return "", nil
		}
		return "another apply or a drill runs, by " + cmp.Or(resp.GetHolder(), "someone else"), err
	})
	if err != nil {
		return nil, err
	}
	renewing, stop := context.WithCancel(ctx)
	var renewer sync.WaitGroup
	renewer.Go(func() {
		_ = cli.Wait{Interval: ttl / 5}.Until(renewing, func(ctx context.Context) (bool, error) { // ends with stop
			_, _ = a.declarations.LockDeclarations(ctx, req) // the lock is advisory
			return false, nil
		})
	})
	return func() {
		stop()
		renewer.Wait()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cli.DirectoryTimeout)
		defer cancel()
		req.Release = true
		_, _ = a.declarations.LockDeclarations(ctx, req) // otherwise the lock expires
	}, nil
}

// await polls until check returns no reason for waiting, and prints each new reason. It also waits while the cluster is
// unavailable. After the limit, which may be 0, it returns a *cli.StoppedError with the last reason.
func (a *applier) await(ctx context.Context, limit time.Duration, check func(context.Context) (string, error)) error {
	var reason string
	wait := cli.Wait{Limit: limit, Interval: pollInterval}
	err := wait.Until(ctx, func(ctx context.Context) (done bool, err error) {
		reason, err = check(ctx)
		if status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded {
			reason, err = status.Convert(err).Message(), cli.Retryable(err)
		} else if err != nil {
			return false, err
		}
		if reason != "" && reason != a.lastWait {
			a.lastWait = reason
			fmt.Fprintf(a.env.Err, "waiting: %s\n", a.names.WithNames(reason))
		}
		return reason == "", err
	})
	if stopped, ok := errors.AsType[*cli.StoppedError](err); ok && !stopped.PollsFailed {
		stopped.Cause = errors.New(a.lastWait)
	}
	return err
}

// rollOut replaces the stable text of a document, and waits until all nodes have the new one.
func (a *applier) rollOut(ctx context.Context, name, from, text string, gates *metapb.RolloutPolicy) error {
	if stable, err := stableDocument(ctx, a.cluster, name); err != nil || stable != from {
		return cmp.Or(err, fmt.Errorf("another rollout has changed the settings of %s: repeat the command", name))
	}
	stored, err := a.cluster.SetConfig(ctx,
		&clusterpb.SetConfigRequest{Name: name, Text: text, Author: author(), Comment: "cairn apply"})
	if err != nil {
		return err
	}
	r := &metapb.Rollout{
		Kind:     metapb.RolloutKind_ROLLOUT_KIND_CONFIG,
		Document: name,
		To:       stored.Document.Latest,
		Policy:   gates,
	}
	started, err := a.cluster.StartOperation(ctx, &clusterpb.StartOperationRequest{
		Operation: &metapb.Operation{Kind: metapb.OperationKind_OPERATION_KIND_ROLLOUT, Rollout: r},
	})
	if err != nil {
		return err
	}
	return awaitOperation(ctx, a.env, a.cluster, started.Operation.OpId, 0 /* limit */, a.silentPrinter())
}

func (a *applier) silentPrinter() printer {
	return printer{Output: cli.Output{Writer: io.Discard}, nodes: a.names}
}

func (a *applier) warnf(format string, args ...any) {
	fmt.Fprintf(a.env.Err, "warning: %s\n", a.names.WithNames(fmt.Sprintf(format, args...)))
}

// changeTable prints differences, unless the output is JSON.
func (p printer) changeTable(changes []change) error {
	if p.JSON || len(changes) == 0 {
		return nil
	}
	rows := [][]string{{"KEY", "FROM", "TO", "COST"}}
	for _, c := range changes {
		key := strings.TrimPrefix(c.Path, "groups.")
		rows = append(rows, []string{key, orDash(c.Old), orDash(c.New), orDash(c.Cost)})
	}
	return p.Rows(nil, rows)
}

func (p printer) applied(changes []change, dry bool) error {
	view := map[string]any{"changed": len(changes) > 0, "changes": append([]change{}, changes...), "dry_run": dry}
	switch {
	case len(changes) == 0:
		return p.Value(view, "no change\n")
	case dry:
		return p.Value(view, "")
	}
	return p.Value(view, "applied %s\n", cli.Plural(len(changes), "change", "changes"))
}
