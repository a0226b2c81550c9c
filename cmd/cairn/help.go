package main

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// maxFlagWidth keeps one long flag from pushing all descriptions to the right.
const maxFlagWidth = 36

// proseLines matches consecutive lines that are not indented.
var proseLines = regexp.MustCompile(`(?m)(^\S.*\n)+`)

// flagGroup is a section of a command's help.
type flagGroup struct {
	title string // empty for the flags that belong to no group
	flags []*pflag.Flag
}

// addCommands adds subcommands, which the help lists under a title.
func addCommands(parent *cobra.Command, title string, commands ...*cobra.Command) {
	parent.AddGroup(&cobra.Group{ID: title, Title: title})
	for _, c := range commands {
		c.GroupID = title
	}
	parent.AddCommand(commands...)
}

// printHelp prints the description and the usage of a command. It wraps the description, except for indented lines.
func printHelp(c *cobra.Command, _ []string) {
	description := proseLines.ReplaceAllStringFunc(cmp.Or(c.Long, c.Short)+"\n", func(paragraph string) string {
		return strings.Join(cli.WrapWords(paragraph, cli.HelpWidth), "\n") + "\n"
	})
	fmt.Fprintf(c.OutOrStdout(), "%s\n%s", description, c.UsageString())
}

// printCommandUsage prints the part of the help that follows the description. Unlike cobra's default, it groups the
// flags and wraps their descriptions. tools/release converts this text to man pages.
func printCommandUsage(c *cobra.Command) error {
	var b strings.Builder
	fmt.Fprintf(&b, "Usage:\n  %s\n", strings.Join(usageLines(c), "\n  "))
	if len(c.Aliases) > 0 {
		fmt.Fprintf(&b, "\nAliases:\n  %s\n", c.NameAndAliases())
	}
	if c.HasExample() {
		fmt.Fprintf(&b, "\nExamples:\n%s\n", c.Example)
	}
	for _, group := range slices.Concat(c.Groups(), []*cobra.Group{{Title: "Available"}}) {
		for i, sub := range commandsOf(c, group.ID) {
			if i == 0 {
				fmt.Fprintf(&b, "\n%s Commands:\n", group.Title)
			}
			fmt.Fprintf(&b, "  %-*s  %s\n", sub.NamePadding(), sub.Name(), sub.Short)
		}
	}
	for _, group := range flagGroups(c) {
		fmt.Fprintf(&b, "\n%s\n", strings.TrimSpace(group.title+" Flags:"))
		writeFlags(&b, group.flags)
	}
	if c.HasAvailableSubCommands() {
		fmt.Fprintf(&b, "\nUse \"%s [command] --help\" for more information about a command.\n", c.CommandPath())
	}
	_, err := io.WriteString(c.OutOrStderr(), b.String())
	return err
}

func usageLines(c *cobra.Command) (lines []string) {
	if c.Runnable() {
		lines = append(lines, c.UseLine())
	}
	if c.HasAvailableSubCommands() {
		lines = append(lines, c.CommandPath()+" [command]")
	}
	return lines
}

func commandsOf(parent *cobra.Command, groupID string) []*cobra.Command {
	return slices.DeleteFunc(slices.Clone(parent.Commands()), func(c *cobra.Command) bool {
		return c.Hidden || c.GroupID != groupID
	})
}

// flagGroups returns the visible flags of a command. The flags without a group come first.
func flagGroups(c *cobra.Command) []flagGroup {
	c.InitDefaultHelpFlag() // also merges the inherited flags
	groups := []flagGroup{{}}
	c.Flags().VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		title := cmp.Or(f.Annotations[cli.GroupAnnotation]...)
		i := slices.IndexFunc(groups, func(g flagGroup) bool { return g.title == title })
		if i < 0 {
			i, groups = len(groups), append(groups, flagGroup{title: title})
		}
		groups[i].flags = append(groups[i].flags, f)
	})
	return groups
}

func writeFlags(b *strings.Builder, flags []*pflag.Flag) {
	width := 0
	for _, f := range flags {
		if n := len(flagSyntax(f)); n <= maxFlagWidth {
			width = max(width, n)
		}
	}
	indent := strings.Repeat(" ", 2+width+2)
	for _, f := range flags {
		if syntax := flagSyntax(f); len(syntax) > width {
			fmt.Fprintf(b, "  %s\n%s", syntax, indent)
		} else {
			fmt.Fprintf(b, "  %-*s  ", width, syntax)
		}
		_, description := pflag.UnquoteUsage(f)
		if value := flagDefault(f); value != "" {
			description += " (default: " + value + ")"
		}
		fmt.Fprintln(b, strings.Join(cli.WrapWords(description, cli.HelpWidth-len(indent)), "\n"+indent))
	}
}

// flagSyntax returns a text such as "-o, --output FORMAT". Spaces take the place of a missing shorthand.
func flagSyntax(f *pflag.Flag) string {
	syntax := "    --" + f.Name
	if f.Shorthand != "" {
		syntax = "-" + f.Shorthand + ", --" + f.Name
	}
	switch placeholder, _ := pflag.UnquoteUsage(f); placeholder {
	case "":
		return syntax
	case "duration":
		return syntax + " DURATION"
	default:
		return syntax + " " + placeholder
	}
}

// flagDefault returns the default of a flag, or "" if that is the zero value.
func flagDefault(f *pflag.Flag) string {
	if slices.Contains([]string{"false", "0", "0s", "[]"}, f.DefValue) {
		return ""
	}
	if _, isSlice := f.Value.(pflag.SliceValue); isSlice {
		return strings.Trim(f.DefValue, "[]")
	}
	return f.DefValue
}
