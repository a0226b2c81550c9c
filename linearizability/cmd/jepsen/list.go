package main

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/linearizability/jepsen/chore"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
	"github.com/cairndb/cairn/linearizability/jepsen/nemesis"
	"github.com/cairndb/cairn/linearizability/jepsen/oracle"
	"github.com/cairndb/cairn/linearizability/workloads"
)

// listing is the output of jepsen list. Scripts read its JSON encoding, so fields may be added but not removed.
type listing struct {
	Nemeses   []listedNemesis  `json:"nemeses"`
	Workloads []listedWorkload `json:"workloads"`
	Chores    []listedWorkload `json:"chores"`
	Faults    []listedWorkload `json:"oracle_faults"`
	Missing   []listedMissing  `json:"missing"` // capabilities that this machine lacks
}

type listedNemesis struct {
	Name      string   `json:"name"`
	Class     string   `json:"class"`
	About     string   `json:"about"`
	Needs     []string `json:"needs"`
	Supported bool     `json:"able"` // whether this machine can run the nemesis
}

// listedWorkload describes a workload, a chore, or a fault of the oracle.
type listedWorkload struct {
	Name  string `json:"name"`
	About string `json:"about"`
}

type listedMissing struct {
	Capability string `json:"capability"`
	Why        string `json:"why"`
}

func newList(out io.Writer) *cobra.Command {
	c := &cobra.Command{
		Use:   "list",
		Short: "List nemeses, workloads, chores, and missing capabilities of this machine",
		Example: `  jepsen list
  jepsen list -o json | jq -r '.nemeses[] | select(.able) | .name'`,
		Args: cobra.NoArgs,
	}
	output := addOutput(c)
	c.RunE = func(c *cobra.Command, _ []string) error {
		if err := checkOutput(*output); err != nil {
			return err
		}
		l := list(cluster.MissingCapabilities())
		if *output == "json" {
			return printJSON(out, l)
		}
		return l.print(out)
	}
	return c
}

func list(missing map[cluster.Capability]string) *listing {
	l := &listing{}
	listedBefore := make(map[cluster.Capability]bool)
	for _, n := range nemesis.All() {
		row := listedNemesis{Name: n.Name, Class: n.Class, About: n.About, Supported: true}
		for _, need := range n.Needs {
			row.Needs = append(row.Needs, string(need))
			why, lacks := missing[need]
			if !lacks {
				continue
			}
			row.Supported = false
			if !listedBefore[need] {
				listedBefore[need] = true
				l.Missing = append(l.Missing, listedMissing{string(need), why})
			}
		}
		l.Nemeses = append(l.Nemeses, row)
	}
	for _, w := range workloads.Kinds() {
		l.Workloads = append(l.Workloads, listedWorkload{w.Name, w.About})
	}
	for _, c := range slices.Concat(chore.All(), chore.Finales()) {
		l.Chores = append(l.Chores, listedWorkload{c.Name, c.About})
	}
	for _, f := range oracle.Faults() {
		l.Faults = append(l.Faults, listedWorkload{f.Name, f.About})
	}
	return l
}

func (l *listing) print(out io.Writer) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "NEMESIS\tCLASS\tSUPPORTED\tDESCRIPTION")
	for _, n := range l.Nemeses {
		supported := "yes"
		if !n.Supported {
			supported = "no: " + strings.Join(n.Needs, ", ")
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", n.Name, n.Class, supported, n.About)
	}
	fmt.Fprintln(w, "\nWORKLOAD\tDESCRIPTION")
	for _, k := range l.Workloads {
		fmt.Fprintf(w, "%s\t%s\n", k.Name, k.About)
	}
	fmt.Fprintln(w, "\nCHORE\tDESCRIPTION")
	for _, c := range l.Chores {
		fmt.Fprintf(w, "%s\t%s\n", c.Name, c.About)
	}
	fmt.Fprintln(w, "\nFAULT OF THE ORACLE\tDESCRIPTION")
	for _, f := range l.Faults {
		fmt.Fprintf(w, "%s\t%s\n", f.Name, f.About)
	}
	if len(l.Missing) > 0 {
		fmt.Fprintln(w, "\nMISSING\tREASON")
		for _, m := range l.Missing {
			fmt.Fprintf(w, "%s\t%s\n", m.Capability, m.Why)
		}
	}
	return w.Flush()
}

func printJSON(out io.Writer, v any) error {
	e := json.NewEncoder(out)
	e.SetIndent("", "  ")
	return e.Encode(v)
}
