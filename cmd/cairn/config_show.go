package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/rollout"
)

// exitDrift is the exit code of config status if a node does not have the stable version in force.
const exitDrift = 3

// documentView is the output for a document. Scripts rely on the JSON of all views in this file: fields may only be
// added.
type documentView struct {
	Name     string   `json:"name"`
	Stable   uint64   `json:"stable"` // 0: none
	Latest   uint64   `json:"latest"`
	Previous uint64   `json:"previous"`
	TTL      float64  `json:"ttl_seconds"` // time after which the stable version is reverted; 0: never
	Features []string `json:"features"`
}

func toDocumentView(d *metapb.Document) documentView {
	return documentView{
		d.Name, d.Stable, d.Latest, d.Previous, float64(d.TtlMillis) / 1000, append([]string{}, d.Features...),
	}
}

// describeStable describes the stable version.
func (v documentView) describeStable() string {
	if v.TTL > 0 {
		return fmt.Sprintf("v%d for %s, then %s",
			v.Stable, time.Duration(v.TTL*float64(time.Second)), versionName(v.Previous))
	}
	return versionName(v.Stable)
}

func newConfigLs(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the documents",
		Example: "  cairn config ls",
		Args:    cobra.NoArgs,
	}
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		resp, err := cl.ListConfigs(ctx, &clusterpb.ListConfigsRequest{})
		if err != nil {
			return err
		}
		views, rows := []documentView{}, [][]string{{"DOCUMENT", "STABLE", "LATEST", "FEATURES"}}
		for _, d := range resp.Documents {
			v := toDocumentView(d)
			views = append(views, v)
			rows = append(rows, []string{
				v.Name, v.describeStable(), versionName(v.Latest), orDash(strings.Join(v.Features, ", ")),
			})
		}
		return out.Rows(views, rows)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

type documentVersionView struct {
	Version uint64 `json:"version"`
	Stable  bool   `json:"stable"`
	Created string `json:"created"`
	Author  string `json:"author"`
	Comment string `json:"comment"`
	Text    string `json:"text,omitempty"`
	Schema  string `json:"schema,omitempty"`
}

func toDocumentVersionView(d *metapb.Document, v *metapb.DocumentVersion) documentVersionView {
	return documentVersionView{
		v.Version, v.Version == d.Stable, timeString(v.CreatedUnixMicros), v.Author, v.Comment, v.Text, v.Schema,
	}
}

func newConfigHistory(e cli.Env) *cobra.Command {
	c := documentCommand(e, "history", "List the versions of a document",
		"List the last 100 versions of a document. cairn op ls --all shows how their rollouts ended.",
		"  cairn config history orders")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		// An empty name would list all documents, so replace it with a name that no document has.
		resp, err := cl.ListConfigs(ctx, &clusterpb.ListConfigsRequest{Name: cmp.Or(args[0], " ")})
		if err != nil {
			return err
		}
		views, rows := []documentVersionView{}, [][]string{{"VERSION", "CREATED", "AUTHOR", "COMMENT"}}
		for _, version := range resp.Versions {
			v, name := toDocumentVersionView(resp.Documents[0], version), versionName(version.Version)
			if v.Stable {
				name += " (stable)"
			}
			views = append(views, v)
			rows = append(rows, []string{
				name,
				v.Created,
				orDash(v.Author),
				orDash(strings.Join(strings.Fields(v.Comment), " ")),
			})
		}
		return out.Rows(views, rows)
	}
	runWithClient(c, e, cli.ChangeTimeout, action)
	return c
}

func newConfigGet(e cli.Env) *cobra.Command {
	c := documentCommand(e, "get", "Print a version of a document",
		"Print a version of a document as it was stored, or the resulting settings of one node. "+
			"References to secrets are never resolved.",
		`  cairn config get orders > db.yaml
  cairn config get orders --version v9 --node db1 --group orders`)
	version := addVersionFlag(c, e, "version", "print this `VERSION` (default: the latest)")
	node := c.Flags().String("node", "", "print the settings of this `NODE` as JSON, with its overlays applied")
	group := c.Flags().String("group", "", "with --node, apply the overlay of the shard group `NAME` too")
	cli.CompleteFlag(c, "node", cli.Completer(e, listNodes))
	cli.CompleteFlag(c, "group", cli.Completer(e, listShardGroups))
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		resp, err := getConfig(ctx, cl, args[0], uint64(*version))
		if err != nil {
			return err
		}
		if *node == "" {
			return out.Value(toDocumentVersionView(resp.Document, resp.Version), "%s\n",
				strings.TrimSuffix(resp.Version.Text, "\n"))
		}
		id, err := out.nodes.Parse(*node)
		if err != nil {
			return err
		}
		records, _ := out.nodes.Records()
		i := slices.IndexFunc(records, func(r *metapb.NodeRecord) bool { return r.NodeId == id })
		d, err := rollout.ParseDocument(resp.Version.Text)
		if err != nil || i < 0 {
			return cmp.Or(err, fmt.Errorf("unknown node %s: see cairn node ls", *node))
		}
		return out.Encode(json.RawMessage(d.Resolve(records[i], *group).JSON()))
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

func newConfigDiff(e cli.Env) *cobra.Command {
	c := documentCommand(e, "diff", "Show the settings that differ between two versions",
		"Show the settings that differ between two versions: by default, what cairn config rollout would change.",
		"  cairn config diff orders\n  cairn config diff orders --from v3 --to v9")
	from := addVersionFlag(c, e, "from", "the old `VERSION` (default: the stable one)")
	to := addVersionFlag(c, e, "to", "the new `VERSION` (default: the latest)")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		newer, err := getConfig(ctx, cl, args[0], uint64(*to))
		if err != nil {
			return err
		}
		var older *clusterpb.GetConfigResponse
		if v := cmp.Or(uint64(*from), newer.Document.Stable); v != 0 {
			if older, err = getConfig(ctx, cl, args[0], v); err != nil {
				return err
			}
		}
		a, errA := rollout.ParseDocument(older.GetVersion().GetText())
		b, errB := rollout.ParseDocument(newer.Version.Text)
		if err := cmp.Or(errA, errB); err != nil {
			return err
		}
		changes := append([]rollout.SettingChange{}, rollout.DiffSettings(a, b)...)
		oldName, newName := versionName(older.GetVersion().GetVersion()), versionName(newer.Version.Version)
		rows := [][]string{{"SETTING", strings.ToUpper(oldName), strings.ToUpper(newName)}}
		for _, c := range changes {
			rows = append(rows, []string{c.Path, orDash(c.Old), orDash(c.New)})
		}
		if len(changes) == 0 {
			return out.Value(changes, "no differences\n")
		}
		return out.Rows(changes, rows)
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

type nodeConfigView struct {
	ID      uint64 `json:"id"`
	Name    string `json:"name"`
	Version uint64 `json:"version"`
	State   string `json:"state"` // in force, delivered, no receiver, none, differs, refused, pending, or unknown
	Detail  string `json:"detail"`
	// Computed has the settings that the database has chosen, as KEY=VALUE.
	Computed []string `json:"computed,omitempty"`
}

func toNodeConfigView(n *clusterpb.NodeEntry, document, name string) nodeConfigView {
	var s *metapb.DocumentStatus
	isDocument := func(s *metapb.DocumentStatus) bool { return s.Name == document }
	if i := slices.IndexFunc(n.Report.GetDocuments(), isDocument); i >= 0 {
		s = n.Report.Documents[i]
	}
	v := nodeConfigView{ID: n.Node.NodeId, Name: name, Version: s.GetVersion(), Computed: s.GetComputed()}
	switch {
	case !n.Reachable:
		v.State, v.Detail = "unknown", n.Error
	case s.GetRefusal() != "":
		v.State, v.Detail = "refused", s.Refusal
	case s.GetPending() != "":
		v.State, v.Detail = "pending", s.Pending
	case len(s.GetDifferences()) > 0:
		v.State, v.Detail = "differs", strings.Join(s.Differences, ", ")
	case v.Version == 0:
		v.State = "none"
	case s.Subscribed:
		v.State = "in force"
	case s.HasFile:
		v.State = "delivered"
	default:
		v.State = "no receiver"
	}
	return v
}

func newConfigStatus(e cli.Env) *cobra.Command {
	c := documentCommand(e, "status", "Show which version each node has in force",
		`Show which version of a document each node has, and where the settings differ from it. Nodes read their
settings back every 10 seconds. If someone has changed a setting by hand, Cairn reports the change, but undoes it
only with the next version or restart.

  in force     the database has confirmed the settings
  delivered    the node has written the file; whether a program has read it is unknown
  no receiver  the node only serves the settings to watchers and by HTTP
  differs      the database or file has other settings

A second table lists the values that the databases have computed, such as those of PostgreSQL's "sizing: auto".`,
		"  cairn config status orders\n"+
			"  cairn config status orders -o json | jq '.nodes[] | select(.state == \"differs\")'")
	cli.DescribeExit(c, exitDrift, "A node is unreachable, runs with other settings than it was given, or does not "+
		"have the stable version.")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, args []string, out printer) error {
		resp, err := getConfig(ctx, cl, args[0], latestVersion)
		if err != nil {
			return err
		}
		nodes, errNodes := fetchMembers(ctx, cl)
		op, errOp := activeRollout(ctx, cl, func(r *metapb.Rollout) bool { return r.Document == args[0] })
		if err := cmp.Or(errNodes, errOp); err != nil {
			return err
		}
		view := struct {
			documentView
			Operation uint64           `json:"operation,omitempty"`
			Nodes     []nodeConfigView `json:"nodes"`
		}{documentView: toDocumentView(resp.Document), Operation: op.GetOpId()}
		rows, drifted := [][]string{{"NODE", "VERSION", "STATE", "DETAIL"}}, 0
		for _, n := range nodes {
			v := toNodeConfigView(n, args[0], out.nodes.Name(n.Node.NodeId))
			view.Nodes = append(view.Nodes, v)
			rows = append(rows, []string{v.Name, versionName(v.Version), v.State, orDash(v.Detail)})
			if v.Version != view.Stable || v.Detail != "" {
				drifted++
			}
		}
		if !out.JSON {
			fmt.Fprintf(out.Writer, "%s: stable %s, latest v%d\n", view.Name, view.describeStable(), view.Latest)
			if op != nil {
				fmt.Fprintln(out.Writer, out.rolloutLine(op))
			}
		}
		if err := out.Rows(view, rows); err != nil {
			return err
		}
		if err := printComputed(out, view.Nodes); err != nil || drifted == 0 {
			return err
		}
		return cli.ExitErrorf(exitDrift,
			"%d of %d nodes do not have the stable version in force", drifted, len(nodes))
	}
	runWithClient(c, e, cli.StatusTimeout, action)
	return c
}

// printComputed prints a table of the settings that the databases have chosen, if there are any.
func printComputed(out printer, nodes []nodeConfigView) error {
	rows := [][]string{{"NODE", "COMPUTED", "VALUE"}}
	for _, n := range nodes {
		for _, setting := range n.Computed {
			key, value, _ := strings.Cut(setting, "=")
			rows = append(rows, []string{n.Name, key, value})
		}
	}
	if out.JSON || len(rows) == 1 {
		return nil
	}
	fmt.Fprintln(out.Writer)
	return out.Rows(nodes, rows)
}
