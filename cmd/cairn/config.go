package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"os/user"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/rollout"
)

// newConfig returns the commands for configuration documents.
func newConfig(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "config",
		Short: "Store the settings of your database, and roll them out",
		Long: `Store the settings of your database as versioned documents, and roll them out in stages. A database
that Cairn manages gets the document with the name of its shard group. For other programs, see --document-file
of cairn start, or GET /config/NAME on their node.`,
		Example: `  cairn config set orders --file db.yaml -m "larger cache"
  cairn config diff orders
  cairn config rollout orders --wait
  cairn config status orders`,
	}
	c.AddCommand(newConfigLs(e), newConfigSet(e), newConfigGet(e), newConfigDiff(e), newConfigHistory(e),
		newConfigRollout(e), newConfigRollback(e), newConfigStatus(e), newConfigRm(e))
	return c
}

func newConfigSet(e cli.Env) *cobra.Command {
	c := documentCommand(e, "set", "Store a new version of a document",
		`Store a new version of a document. Nothing changes on the nodes until cairn config rollout.

The file is a YAML or JSON mapping of at most 256 KiB:

  cache_size: 4GB
  password: ${secret:replication}   # each node reads it from STORE/secrets/replication
  features: [compression]           # enabled permanently when the rollout has completed
  overlays:                         # apply in this order, and replace whole top-level keys
    group=orders: {cache_size: 8GB}
    zone=a:       {cache_size: 6GB}
    node=db1:     {log_level: debug}

A schema given with --schema also applies to later versions. The settings of every node must satisfy it.`,
		`  cairn config set orders --file db.yaml -m "larger cache"
  cairn config set orders --file db.yaml --schema db.schema.json --dry-run
  echo 'commit_delay: 1ms' | cairn config set demo --file -`)
	file := c.Flags().StringP("file", "f", "",
		"read the document from `FILE`, or from the standard input if FILE is - (required)")
	schema := c.Flags().String("schema", "", "attach the JSON Schema in `FILE`; an empty value removes the schema")
	comment := c.Flags().StringP("comment", "m", "", "record `TEXT` in the history as the reason for the change")
	dry := dryRunFlag(c)
	_ = c.MarkFlagRequired("file") // the flag was just defined
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) (err error) {
		req := &clusterpb.SetConfigRequest{Name: args[0], Author: author(), Comment: *comment, DryRun: *dry}
		// Refuse an empty document, because it usually means that an earlier command in a pipe has failed.
		req.Text, err = readDocument(c, *file)
		if err == nil && strings.TrimSpace(req.Text) == "" {
			err = fmt.Errorf("%s is empty: to remove all settings, write {}", *file)
		}
		if err == nil && c.Flags().Changed("schema") {
			req.Schema = new(string)
			if *schema != "" {
				*req.Schema, err = readDocument(c, *schema)
			}
		}
		if err != nil {
			return &cli.UsageError{Problems: []error{err}}
		}
		resp, err := cl.SetConfig(ctx, req)
		if err != nil {
			return err
		}
		for _, w := range resp.Warnings {
			fmt.Fprintf(e.Err, "warning: %s\n", w)
		}
		d := resp.Document
		view := map[string]any{
			"name":      d.Name,
			"version":   d.Latest,
			"unchanged": resp.Unchanged,
			"dry_run":   *dry,
			"warnings":  append([]string{}, resp.Warnings...),
		}
		switch {
		case resp.Unchanged:
			return out.Value(view, "%s v%d already has this content: nothing was stored\n", d.Name, d.Latest)
		case *dry:
			return out.Value(view, "would store %s v%d\n", d.Name, d.Latest)
		}
		return out.Value(view, "stored %s v%d; roll it out with cairn config rollout %[1]s\n", d.Name, d.Latest)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func readDocument(c *cobra.Command, file string) (string, error) {
	in := c.InOrStdin()
	if file != "-" {
		f, err := os.Open(file)
		if err != nil {
			return "", err
		}
		defer func() { _ = f.Close() }()
		in = f
	}
	text, err := io.ReadAll(io.LimitReader(in, rollout.MaxDocumentBytes+1))
	if err == nil && (len(text) > rollout.MaxDocumentBytes || !utf8.Valid(text)) {
		err = fmt.Errorf("%s: want UTF-8 text of at most %d KiB", file, rollout.MaxDocumentBytes>>10)
	}
	return string(text), err
}

// author returns USER@HOST.
func author() string {
	name := "unknown"
	if u, err := user.Current(); err == nil {
		name = u.Username
	}
	host, _ := os.Hostname() // may be empty
	return cmp.Or(os.Getenv("SUDO_USER"), name) + "@" + host
}

func newConfigRollout(e cli.Env) *cobra.Command {
	c := documentCommand(e, "rollout", "Bring a version of a document to all nodes",
		"Bring the latest version of a document to all nodes. "+
			"If a batch fails, the nodes return to the stable version.\n\n"+
			rolloutHelp,
		`  cairn config rollout orders --dry-run
  cairn config rollout orders --wait
  cairn config rollout orders --ttl 2h --stages 1 --check http://localhost:8080/health`)
	to := addVersionFlag(c, e, "to", "roll out this `VERSION` (default: the latest)")
	ttl := c.Flags().Duration("ttl", 0,
		"after the rollout has completed, wait for `DURATION` and then undo it (default: never)")
	f := addRolloutFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		if *ttl != 0 && *ttl < time.Second {
			return cli.UsageErrorf("--ttl %s: want at least 1s", *ttl)
		}
		resp, err := getConfig(ctx, cl, args[0], uint64(*to))
		if err != nil {
			return err
		}
		return f.start(ctx, e, cl, &metapb.Rollout{
			Kind:      metapb.RolloutKind_ROLLOUT_KIND_CONFIG,
			Document:  args[0],
			To:        resp.Version.Version,
			TtlMillis: uint64(ttl.Milliseconds()),
		}, out)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func newConfigRollback(e cli.Env) *cobra.Command {
	c := documentCommand(e, "rollback", "Return all nodes to an earlier version",
		"Return all nodes to the version before the last completed rollout. "+
			"To stop a rollout that is still running, use cairn op cancel. "+
			"A rollback does not wait for the maintenance window.\n\n"+
			rolloutHelp,
		`  cairn config rollback orders --wait
  cairn config rollback orders --to v9 --stages 1 --bake 5s`)
	to := addVersionFlag(c, e, "to", "return to this `VERSION` (default: the previous stable one)")
	f := addRolloutFlags(c)
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		resp, err := getConfig(ctx, cl, args[0], uint64(*to))
		if err != nil {
			return err
		}
		if d := resp.Document; *to == 0 && d.Stable == d.Previous {
			return fmt.Errorf(
				"%s has no earlier stable version: "+
					"choose one with --to, or stop a running rollout with cairn op cancel",
				d.Name)
		}
		f.now = true // a rollback is a repair
		return f.start(ctx, e, cl, &metapb.Rollout{
			Kind:     metapb.RolloutKind_ROLLOUT_KIND_CONFIG,
			Document: args[0],
			To:       cmp.Or(uint64(*to), resp.Document.Previous),
		}, out)
	}
	runWithClient(c, e, cli.WaitTimeout, action)
	return c
}

func newConfigRm(e cli.Env) *cobra.Command {
	c := documentCommand(e, "rm", "Delete a document",
		"Delete a document with all its versions. "+
			"The files written by --document-file remain, and databases keep their settings until their node restarts.",
		"  cairn config rm orders")
	force := c.Flags().Bool("force", false, "delete the document even if nodes have one of its versions")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		if _, err := cl.DeleteConfig(ctx, &clusterpb.DeleteConfigRequest{Name: args[0], Force: *force}); err != nil {
			return err
		}
		return out.Value(map[string]string{"deleted": args[0]}, "deleted %s\n", args[0])
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}
