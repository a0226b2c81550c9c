package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/base"
)

// Additional exit codes of cairn debug check.
const (
	exitInconsistent = 3 // an inconsistency was found
	exitIncomplete   = 4 // no inconsistency was found, but some data could not be checked
)

// checkTimeout is the timeout of cairn debug check. Checking a large cluster takes long, because each node limits the
// rate at which it reads data.
const checkTimeout = 24 * time.Hour

// checkProgressInterval is the minimum interval between two lines of progress.
const checkProgressInterval = 2 * time.Second

func newDebugCheck(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "check",
		Short: "Check the consistency of the cluster",
		Long: `Check the consistency of a running cluster:

  tiling    the ranges of each keyspace cover it without gaps and overlaps, and so do their entries in the index
  index     the index matches the descriptor of each range
  replicas  all replicas of a range have the same data at one revision

The check is safe under load, because each node limits the rate at which it reads data. The index follows
changes with a short delay, so a difference counts as an error only if it persists. Progress is printed to
stderr.`,
		Example: `  cairn debug check
  cairn debug check --keyspace shards --no-checksums
  cairn debug check -o json | jq '.findings[].what'`,
		Args: cobra.NoArgs,
	}
	cli.DescribeExit(c, cli.ExitOK, "Everything is consistent.")
	cli.DescribeExit(c, exitInconsistent, "The check found an inconsistency.")
	cli.DescribeExit(c, exitIncomplete, "The check found no inconsistency, but could not read all data, because a "+
		"node did not respond or a range has no quorum.")
	ks := c.Flags().String("keyspace", "", "check only the keyspace `NAME`")
	cli.CompleteFlag(c, "keyspace", cli.Completer(e, listAllKeyspaces))
	noChecksums := c.Flags().Bool("no-checksums", false, "do not compare the data of replicas")
	action := func(ctx context.Context, cl clusterpb.ClusterClient, _ []string, out printer) error {
		stream, err := cl.Check(ctx, &clusterpb.CheckRequest{Keyspace: *ks, NoChecksums: *noChecksums})
		if err != nil {
			return err
		}
		v := &checkView{Findings: []findingView{}, Unseen: []uncheckedView{}}
		last := time.Now()
		for v.Summary == nil {
			ev, err := stream.Recv()
			switch {
			case errors.Is(err, io.EOF):
				return errors.New("the check ended without a summary: run it again")
			case err != nil:
				return err
			}
			if p := ev.GetProgress(); p != nil && time.Since(last) >= checkProgressInterval {
				last = time.Now()
				fmt.Fprintf(e.Err, "%s: %d of %d\n", p.Doing, p.Done, p.Of)
			}
			v.add(ev)
		}
		if err := out.checkResult(v); err != nil {
			return err
		}
		return v.verdict()
	}
	runWithClient(c, e, checkTimeout, action)
	return c
}

// checkView is the result of a check. Scripts rely on its JSON: fields may only be added.
type checkView struct {
	Findings []findingView   `json:"findings"`
	Unseen   []uncheckedView `json:"unseen"`
	Summary  *summaryView    `json:"summary"`
}

type findingView struct {
	Part     string `json:"part"` // tiling, index or replicas
	Keyspace string `json:"keyspace"`
	Range    uint64 `json:"range"` // 0: no specific range
	Node     uint64 `json:"node"`  // 0: no specific node
	What     string `json:"what"`
	Here     string `json:"here"`  // what the check found
	There    string `json:"there"` // what that conflicts with
	Next     string `json:"next"`  // the operator's next step
}

// uncheckedView describes data that could not be checked.
type uncheckedView struct {
	Keyspace string `json:"keyspace"`
	Range    uint64 `json:"range"` // 0: everything on the node
	Node     uint64 `json:"node"`  // 0: the whole range
	Replicas uint64 `json:"replicas"`
	Reason   string `json:"reason"`
}

type summaryView struct {
	Keyspaces    uint64 `json:"keyspaces"`
	IndexEntries uint64 `json:"index_entries"`
	Ranges       uint64 `json:"ranges"`
	Replicas     uint64 `json:"replicas"` // replicas whose data was compared
	Versions     uint64 `json:"versions"` // key versions, each compared on all replicas
	Bytes        uint64 `json:"bytes"`
	Settled      uint64 `json:"settled"` // differences that did not persist
	Redone       uint64 `json:"redone"`  // comparisons repeated because the range had changed
	Micros       uint64 `json:"micros"`
}

func (v *checkView) add(ev *clusterpb.CheckResponse) {
	switch b := ev.Body.(type) {
	case *clusterpb.CheckResponse_Finding:
		f := b.Finding
		v.Findings = append(v.Findings, findingView{
			Part:     enumString("CHECK_PART_", f.Part.String()),
			Keyspace: f.Keyspace,
			Range:    f.RangeId,
			Node:     f.NodeId,
			What:     f.What,
			Here:     f.Here,
			There:    f.There,
			Next:     f.Next,
		})
	case *clusterpb.CheckResponse_Unseen:
		u := b.Unseen
		v.Unseen = append(v.Unseen, uncheckedView{
			Keyspace: u.Keyspace,
			Range:    u.RangeId,
			Node:     u.NodeId,
			Replicas: u.Replicas,
			Reason:   u.Reason,
		})
	case *clusterpb.CheckResponse_Summary:
		s := b.Summary
		v.Summary = &summaryView{
			Keyspaces:    s.Keyspaces,
			IndexEntries: s.IndexEntries,
			Ranges:       s.Ranges,
			Replicas:     s.Replicas,
			Versions:     s.Versions,
			Bytes:        s.Bytes,
			Settled:      s.Settled,
			Redone:       s.Redone,
			Micros:       s.Micros,
		}
	}
}

// verdict returns an error unless everything was checked and is consistent.
func (v *checkView) verdict() error {
	switch {
	case len(v.Findings) > 0:
		return cli.ExitErrorf(exitInconsistent, "found %s",
			cli.Plural(len(v.Findings), "inconsistency", "inconsistencies"))
	case len(v.Unseen) > 0:
		return cli.ExitErrorf(exitIncomplete, "no inconsistencies found, but some data could not be checked")
	}
	return nil
}

func (p printer) checkResult(v *checkView) error {
	if p.JSON {
		return p.Encode(v)
	}
	var b strings.Builder
	for _, f := range v.Findings {
		b.WriteString("INCONSISTENT  " + p.location(f.Range, f.Keyspace, f.Node) + ": " + f.What + "\n")
		fmt.Fprintf(&b, "  found:          %s\n  conflicts with: %s\n  hint:           %s\n", f.Here, f.There, f.Next)
	}
	for _, u := range v.Unseen {
		b.WriteString("NOT CHECKED  " + p.location(u.Range, u.Keyspace, u.Node))
		if u.Replicas > 0 {
			b.WriteString(", " + cli.Plural(int(u.Replicas), "replica", "replicas"))
		}
		b.WriteString(": " + u.Reason + "\n")
	}
	s := v.Summary
	fmt.Fprintf(&b, "checked %s, %s and %s in %s\n",
		cli.Plural(int(s.Keyspaces), "keyspace", "keyspaces"), cli.Plural(int(s.Ranges), "range", "ranges"),
		cli.Plural(int(s.IndexEntries), "index entry", "index entries"),
		(time.Duration(s.Micros) * time.Microsecond).Round(10*time.Millisecond))
	if s.Replicas > 0 {
		fmt.Fprintf(&b, "compared the data of %s: %s, %s\n", cli.Plural(int(s.Replicas), "replica", "replicas"),
			cli.Plural(int(s.Versions), "key version", "key versions"), base.FormatBytes(s.Bytes))
	}
	if s.Settled > 0 {
		fmt.Fprintf(&b, "ignored %s that did not persist\n", cli.Plural(int(s.Settled), "difference", "differences"))
	}
	if s.Redone > 0 {
		fmt.Fprintf(&b, "repeated %s because the range had changed\n",
			cli.Plural(int(s.Redone), "comparison", "comparisons"))
	}
	if v.verdict() == nil {
		b.WriteString("no inconsistencies found\n")
	}
	_, err := io.WriteString(p.Writer, b.String())
	return err
}
