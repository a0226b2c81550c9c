package cli

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

const (
	// HelpWidth is the number of columns of the help.
	HelpWidth = 120
	// GroupAnnotation holds the title of a flag's group.
	GroupAnnotation = "group"
)

// AddFlags adds the flags that the function define registers. The help lists them under title.
func AddFlags(flags *pflag.FlagSet, title string, define func(*pflag.FlagSet)) {
	var group pflag.FlagSet
	define(&group)
	group.VisitAll(func(f *pflag.Flag) {
		f.Annotations = map[string][]string{GroupAnnotation: {title}}
		flags.AddFlag(f)
	})
}

// DescribeExit adds an exit code to the help of a command, and to docs/reference/exit-codes.md.
func DescribeExit(c *cobra.Command, code int, meaning string) {
	if c.Annotations == nil {
		c.Annotations = map[string]string{}
		c.Long = cmp.Or(c.Long, c.Short+".") + "\n\nExit codes:"
	}
	c.Annotations[ExitAnnotation(code)] = meaning
	const indent = "      "
	c.Long += fmt.Sprintf("\n  %-4d%s", code, strings.Join(WrapWords(meaning, HelpWidth-len(indent)), "\n"+indent))
}

// ExitAnnotation returns the key of the annotation in which DescribeExit stores the meaning of an exit code.
func ExitAnnotation(code int) string { return fmt.Sprint("exit code ", code) }

// WrapWords breaks a text into lines of at most width bytes, unless a word is longer.
func WrapWords(text string, width int) (lines []string) {
	for word := range strings.FieldsSeq(text) {
		if last := len(lines) - 1; last >= 0 && len(lines[last])+1+len(word) <= width {
			lines[last] += " " + word
		} else {
			lines = append(lines, word)
		}
	}
	return lines
}
