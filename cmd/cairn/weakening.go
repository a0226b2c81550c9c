package main

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// weakeningGuard keeps a command from weakening a promise without the operator's consent. The cluster does not refuse
// such a change, but its dry run reports the consequences.
type weakeningGuard struct {
	command *cobra.Command
	env     cli.Env
	yes     *bool
}

// addWeakeningGuard adds the flag --yes.
func addWeakeningGuard(c *cobra.Command, e cli.Env) *weakeningGuard {
	return &weakeningGuard{c, e, addYesFlag(c)}
}

func addYesFlag(c *cobra.Command) *bool {
	return c.Flags().Bool("yes", false, "confirm the change even if it weakens a promise that cairn status shows")
}

// check returns an error unless the change keeps all promises, or the operator confirms it. It calls dryRun unless it
// is confirmed already, or the command is itself a dry run. A nil guard allows everything.
func (g *weakeningGuard) check(out printer, isDryRun bool, dryRun func() ([]*clusterpb.Weakening, error)) error {
	if g == nil || *g.yes || isDryRun {
		return nil
	}
	weakened, err := dryRun()
	if err != nil || len(weakened) == 0 {
		return err
	}
	effects := "  " + strings.Join(out.weakenings(weakened), "\n  ")
	if !confirm(g.command.InOrStdin(), g.env.Err, "This weakens a promise:\n"+effects+"\nContinue?") {
		return cli.UsageErrorf("this weakens a promise; confirm with --yes:\n%s", effects)
	}
	return nil
}

// warnOfWeakenings prints what a dry run has found.
func (p printer) warnOfWeakenings(e cli.Env, weakened []*clusterpb.Weakening) {
	for _, line := range p.weakenings(weakened) {
		fmt.Fprintf(e.Err, "warning: %s\n", line)
	}
}

// weakenings returns a sentence for each of the first weakenings, and counts the rest.
func (p printer) weakenings(weakened []*clusterpb.Weakening) (lines []string) {
	for _, w := range weakened[:min(len(weakened), shownPromises)] {
		lines = append(lines, p.nodes.WithNames(w.What))
	}
	if more := len(weakened) - shownPromises; more > 0 {
		lines = append(lines, fmt.Sprintf("%d more promises would be weakened", more))
	}
	return lines
}
