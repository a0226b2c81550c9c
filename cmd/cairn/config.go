package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/user"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/rollout"
)

// newConfig returns the commands for configuration documents.
func newConfig(e env) *cobra.Command {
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

// documentCommand returns a command whose argument is a document.
func documentCommand(e env, verb, short, long, example string) *cobra.Command {
	c := &cobra.Command{Use: verb + " DOCUMENT", Short: short, Long: long, Example: example, Args: cobra.ExactArgs(1)}
	completeArgs(c, e, func(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
		resp, err := cl.ListConfigs(ctx, &clusterpb.ListConfigsRequest{})
		for _, d := range resp.GetDocuments() {
			out = append(out, fmt.Sprintf("%s\tstable %s", d.Name, versionName(d.Stable)))
		}
		return out, err
	})
	return c
}

// versionFlag is a version of a document, such as v9. It is 0 if the flag was not given.
type versionFlag uint64

func addVersionFlag(c *cobra.Command, e env, name, usage string) *versionFlag {
	v := new(versionFlag)
	c.Flags().Var(v, name, usage)
	completeFlag(c, name, func(c *cobra.Command, args []string, word string) ([]string, cobra.ShellCompDirective) {
		return completer(e, func(ctx context.Context, cl clusterpb.ClusterClient) (out []string, err error) {
			resp, err := cl.ListConfigs(ctx, &clusterpb.ListConfigsRequest{Name: strings.Join(args, "")})
			for _, v := range resp.GetVersions() {
				out = append(out, versionName(v.Version)+"\t"+v.Comment)
			}
			return out, err
		})(c, args, word)
	})
	return v
}

func (v *versionFlag) Set(s string) error {
	n, err := strconv.ParseUint(strings.TrimPrefix(s, "v"), 10, 64)
	*v = versionFlag(n)
	if err != nil || n == 0 {
		return errors.New("want a version such as v9")
	}
	return nil
}

func (v *versionFlag) String() string { return strconv.FormatUint(uint64(*v), 10) }
func (v *versionFlag) Type() string   { return "version" }

func versionName(v uint64) string {
	if v == 0 {
		return "none"
	}
	return fmt.Sprintf("v%d", v)
}

func newConfigSet(e env) *cobra.Command {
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
			return &usageError{problems: []error{err}}
		}
		resp, err := cl.SetConfig(ctx, req)
		if err != nil {
			return err
		}
		for _, w := range resp.Warnings {
			fmt.Fprintf(e.err, "warning: %s\n", w)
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
			return out.value(view, "%s v%d already has this content: nothing was stored\n", d.Name, d.Latest)
		case *dry:
			return out.value(view, "would store %s v%d\n", d.Name, d.Latest)
		}
		return out.value(view, "stored %s v%d; roll it out with cairn config rollout %[1]s\n", d.Name, d.Latest)
	}
	runWithClient(c, e, changeTimeout, action)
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

func newConfigRollout(e env) *cobra.Command {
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
			return usageErrorf("--ttl %s: want at least 1s", *ttl)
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
	runWithClient(c, e, waitTimeout, action)
	return c
}

func newConfigRollback(e env) *cobra.Command {
	c := documentCommand(e, "rollback", "Return all nodes to an earlier version",
		"Return all nodes to the version before the last completed rollout. "+
			"To stop a rollout that is still running, use cairn op cancel.\n\n"+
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
		return f.start(ctx, e, cl, &metapb.Rollout{
			Kind:     metapb.RolloutKind_ROLLOUT_KIND_CONFIG,
			Document: args[0],
			To:       cmp.Or(uint64(*to), resp.Document.Previous),
		}, out)
	}
	runWithClient(c, e, waitTimeout, action)
	return c
}

func newConfigRm(e env) *cobra.Command {
	c := documentCommand(e, "rm", "Delete a document",
		"Delete a document with all its versions. "+
			"The files written by --document-file remain, and databases keep their settings until their node restarts.",
		"  cairn config rm orders")
	force := c.Flags().Bool("force", false, "delete the document even if nodes have one of its versions")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		if _, err := cl.DeleteConfig(ctx, &clusterpb.DeleteConfigRequest{Name: args[0], Force: *force}); err != nil {
			return err
		}
		return out.value(map[string]string{"deleted": args[0]}, "deleted %s\n", args[0])
	}
	runWithClient(c, e, changeTimeout, action)
	return c
}

// latestVersion makes getConfig return the newest version of a document.
const latestVersion = 0

func getConfig(
	ctx context.Context, cl clusterpb.ClusterClient, name string, version uint64,
) (*clusterpb.GetConfigResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	return cl.GetConfig(ctx, &clusterpb.GetConfigRequest{Name: name, Version: version})
}
