package main

import (
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

func newVersion(e cli.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		Short:   "Print the version of this binary",
		Example: "  cairn version",
		Args:    cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			_, err := fmt.Fprintln(e.Out, "cairn", versionText())
			return err
		},
	}
}

func versionText() string {
	return fmt.Sprintf("%s%s, %s %s/%s", cli.Version, commit(), runtime.Version(), runtime.GOOS, runtime.GOARCH)
}

// commit returns the source commit of the binary in parentheses, or an empty string if the Go tool did not record it.
func commit() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	rev, changed := "", ""
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			rev = s.Value[:min(12, len(s.Value))]
		case s.Key == "vcs.modified" && s.Value == "true":
			changed = ", changed"
		}
	}
	if rev == "" {
		return ""
	}
	return " (" + rev + changed + ")"
}
