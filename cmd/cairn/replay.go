package main

import (
	"archive/zip"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/meta/scheduler"
	"github.com/cairndb/cairn/node/events"
	"github.com/cairndb/cairn/node/placement"
)

// exitDiffers is the exit code of cairn debug replay if the planner decides differently.
const exitDiffers = 3

// replayView is the output of cairn debug replay. Scripts rely on its JSON: fields may only be added.
type replayView struct {
	Problems []string    `json:"problems"` // what the bundle lacks
	Events   []eventView `json:"events"`
	Passes   []passView  `json:"passes"`
}

// passView compares the decisions of one recorded run of the placement planner (a pass) with those of its replay.
type passView struct {
	Time     string   `json:"time"`
	Node     uint64   `json:"node"`
	Recorded []string `json:"recorded"`
	Replayed []string `json:"replayed"`
	Same     bool     `json:"same"`
}

// replay reads those records of a bundle that fall into a period of time.
type replay struct {
	bundle fs.FS
	filter *clusterpb.Filter // its SinceUnixMicros is the start of the period
	until  int64             // the end of the period, in Unix microseconds
	out    printer

	events []*clusterpb.Event
	view   replayView
}

func newDebugReplay(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "replay FILE",
		Short: "Show the events before an incident, and replay the placement decisions",
		Long: `Show the events of a bundle (cairn debug bundle), from all nodes in the order of their timestamps.
Then run this binary's planner on each input that was recorded in that period, and compare its decisions with the
recorded ones. The planner is deterministic, so they differ only if this binary has another version. The filters
apply only to events. No cluster is needed.`,
		Example: `  cairn debug replay incident.zip
  cairn debug replay incident.zip --until 2026-12-25T12:43:00Z --since 2m --kind health,election
  cairn debug replay incident.zip -o json | jq '.passes[] | select(.same | not)'`,
		Args: cobra.ExactArgs(1),
	}
	cli.DescribeExit(c, exitDiffers, "The planner decides differently than it did in the recording.")
	var f eventFlags
	f.register(c)
	c.Flags().DurationVar(&f.since, "since", 15*time.Minute, "cover the `DURATION` that precedes --until")
	until := c.Flags().String("until", "",
		"end at this `TIME`, such as 2026-12-25T12:43:00Z (default: the end of the bundle)")
	cli.CompleteFlag(c, "node", bundleCompleter(func(nodes *cli.Directory, e *clusterpb.Event) string {
		return nodes.Name(e.NodeId)
	}))
	cli.CompleteFlag(c, "range", bundleCompleter(func(_ *cli.Directory, e *clusterpb.Event) string {
		return fmt.Sprintf("r%d", e.RangeId)
	}))
	output := addOutputFlag(c)
	c.RunE = func(_ *cobra.Command, args []string) error {
		out, err := output.printer(e)
		if err != nil {
			return err
		}
		bundle, m, err := openBundle(args[0])
		if err != nil {
			return fmt.Errorf("cannot read %s: %w: create a bundle with cairn debug bundle", args[0], err)
		}
		defer func() { _ = bundle.Close() }()
		out.nodes = m.directory()
		r := &replay{
			bundle: bundle,
			until:  math.MaxInt64,
			out:    out,
			view:   replayView{Problems: []string{}, Events: []eventView{}, Passes: []passView{}},
		}
		end := m.Created
		if *until != "" {
			if end, err = time.Parse(time.RFC3339, *until); err != nil {
				return cli.UsageErrorf("--until: %q is not a time such as 2026-12-25T12:43:00Z", *until)
			}
			r.until = end.UnixMicro()
		}
		r.filter, err = f.filter(out.nodes, end)
		if err != nil {
			return err
		}
		for _, n := range m.Nodes {
			r.read(n)
		}
		return r.print()
	}
	return c
}

// bundleCompleter returns a completion that opens the bundle given on the command line, and offers the result of name
// for each of its events.
func bundleCompleter(name func(*cli.Directory, *clusterpb.Event) string) cobra.CompletionFunc {
	return func(_ *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		names := map[string]bool{}
		if bundle, m, err := openBundle(strings.Join(args, " ")); err == nil {
			defer func() { _ = bundle.Close() }()
			r, nodes := replay{bundle: bundle, filter: &clusterpb.Filter{}, until: math.MaxInt64}, m.directory()
			for _, n := range m.Nodes {
				_ = r.readEvents(path.Join(n.dir(), eventsFile)) // complete what is readable
			}
			for _, e := range r.events {
				names[name(nodes, e)] = true
			}
		}
		delete(names, "r0") // comes from events that concern no range
		return slices.Sorted(maps.Keys(names)), cobra.ShellCompDirectiveNoFileComp
	}
}

func openBundle(file string) (*zip.ReadCloser, *manifest, error) {
	bundle, err := zip.OpenReader(file)
	if err != nil {
		return nil, nil, err
	}
	m := new(manifest)
	text, err := fs.ReadFile(bundle, manifestFile)
	if err == nil {
		err = json.Unmarshal(text, m)
	}
	if err != nil {
		return nil, nil, errors.Join(err, bundle.Close())
	}
	return bundle, m, nil
}

func (m *manifest) directory() *cli.Directory {
	var records []*metapb.NodeRecord
	for _, n := range m.Nodes {
		records = append(records, &metapb.NodeRecord{NodeId: n.ID, Name: n.Name})
	}
	return cli.DirectoryOf(records)
}

// read reads the records of a node. A damaged file is added to the view's Problems, and the other files are still read.
func (r *replay) read(n manifestNode) {
	report := func(what string, err error) {
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			r.view.Problems = append(r.view.Problems, fmt.Sprintf("%s: %v", what, err))
		}
	}
	if n.Problem != "" {
		report("records of "+n.Name+" are missing", errors.New(n.Problem))
	}
	file := path.Join(n.dir(), eventsFile)
	report(file, r.readEvents(file))
	passes, _ := fs.Glob(r.bundle, path.Join(n.dir(), "passes", "*")) // the pattern is valid
	for _, file := range passes {
		report(file, r.replayPass(n.ID, file))
	}
}

func (r *replay) readEvents(file string) error {
	text, err := fs.ReadFile(r.bundle, file)
	for line := range bytes.Lines(text) {
		e := new(clusterpb.Event)
		if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(line, e); err != nil {
			return err
		}
		if events.Matches(r.filter, e) && e.UnixMicros <= r.until {
			r.events = append(r.events, e)
		}
	}
	return err
}

func (r *replay) replayPass(node uint64, file string) error {
	var at int64
	if _, err := fmt.Sscanf(path.Base(file), "%d-", &at); err != nil || at < r.filter.SinceUnixMicros || at > r.until {
		return err
	}
	record, err := fs.ReadFile(r.bundle, file)
	if err != nil {
		return err
	}
	pass, err := placement.DecodePass(bytes.NewReader(record))
	if err != nil {
		return err
	}
	replayed, err := pass.Replay()
	if err != nil {
		return err
	}
	v := passView{Time: eventTime(at), Node: node, Recorded: r.describe(pass.Decisions), Replayed: r.describe(replayed)}
	v.Same = slices.Equal(v.Recorded, v.Replayed)
	r.view.Passes = append(r.view.Passes, v)
	return nil
}

// describe formats decisions for comparison. It leaves out reasons and scores, whose wording and rounding may differ
// between versions and processors.
func (r *replay) describe(decisions []allocator.Decision) []string {
	lines := []string{}
	for _, d := range decisions {
		lines = append(lines, r.out.nodes.WithNames(fmt.Sprintf("%s: %s (%s)",
			d.Range, scheduler.Describe(&d), scheduler.GoalName(d.Goal))))
	}
	slices.Sort(lines)
	return lines
}

func (r *replay) print() error {
	slices.SortStableFunc(r.events, func(a, b *clusterpb.Event) int { return cmp.Compare(a.UnixMicros, b.UnixMicros) })
	slices.SortStableFunc(r.view.Passes, func(a, b passView) int { return cmp.Compare(a.Time, b.Time) })
	var text bytes.Buffer
	table := printer{Output: cli.Output{Writer: &text}, nodes: r.out.nodes}
	_ = table.events(r.events) // writes to memory
	for _, e := range r.events {
		r.view.Events = append(r.view.Events, r.out.eventView(e))
	}
	if len(r.events) == 0 {
		text.WriteString("no events in this period: raise --since\n")
	}
	text.WriteString("\n")
	for _, problem := range r.view.Problems {
		fmt.Fprintf(&text, "warning: %s\n", oneLine(problem))
	}
	decisions, differing := 0, 0
	for _, p := range r.view.Passes {
		decisions += len(p.Recorded)
		if !p.Same {
			differing++
			fmt.Fprintf(&text, "%s  %s\n", p.Time, r.out.nodes.Name(p.Node))
			writeDifference(&text, "only recorded", p.Recorded, p.Replayed)
			writeDifference(&text, "only replayed", p.Replayed, p.Recorded)
		}
	}
	passes := cli.Plural(len(r.view.Passes), "pass", "passes")
	if len(r.view.Passes) == 0 {
		text.WriteString("no input of the planner was recorded in this period\n")
	} else if differing == 0 {
		fmt.Fprintf(&text, "the replay matches the recording: %s in %s\n",
			cli.Plural(decisions, "decision", "decisions"), passes)
	}
	if err := r.out.Value(r.view, "%s", &text); err != nil || differing == 0 {
		return err
	}
	return cli.ExitErrorf(exitDiffers, "the planner decides differently in %d of %s", differing, passes)
}

// writeDifference writes each element of lines that is not in others.
func writeDifference(w *bytes.Buffer, label string, lines, others []string) {
	for _, line := range lines {
		if !slices.Contains(others, line) {
			fmt.Fprintf(w, "  %s: %s\n", label, line)
		}
	}
}
