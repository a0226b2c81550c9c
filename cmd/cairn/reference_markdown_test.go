package main

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// markdown converts the plain text of the help to Markdown. Each block starts with an empty line.
type markdown struct{ strings.Builder }

var (
	indentedLines = regexp.MustCompile(`(?m)(^  .*\n*)+`)
	// codeWord matches flags, variables, paths, assignments, and words with characters that Markdown would interpret.
	codeWord = regexp.MustCompile(`^-|^[+$#]|[_=/<>{}\[\]*~|\\]|\w:\w`)
	// wordParts splits the punctuation off a word.
	wordParts = regexp.MustCompile(`^(\(?)(.*?(?:,\.\.\.)?)([).,;:]*)$`)
)

func (m *markdown) paragraph(text string) {
	if lines := cli.WrapWords(text, cli.HelpWidth); len(lines) > 0 {
		fmt.Fprintf(m, "\n%s\n", strings.Join(lines, "\n"))
	}
}

func (m *markdown) code(language, text string) {
	fmt.Fprintf(m, "\n```%s%s\n```\n", language, strings.ReplaceAll("\n"+strings.TrimRight(text, "\n"), "\n  ", "\n"))
}

func (m *markdown) table(columns ...string) {
	m.WriteString("\n")
	m.row(columns...)
	m.WriteString(strings.Repeat("|---", len(columns)) + "|\n")
}

func (m *markdown) row(cells ...string) {
	for _, cell := range cells {
		m.WriteString("| " + strings.ReplaceAll(cell, "|", `\|`) + " ")
	}
	m.WriteString("|\n")
}

// help writes the description of a command. Indented lines keep their layout.
func (m *markdown) help(text string) {
	blocks := indentedLines.FindAllString(text, -1)
	for i, prose := range indentedLines.Split(text, -1) {
		for paragraph := range strings.SplitSeq(prose, "\n\n") {
			m.paragraph(inline(paragraph))
		}
		if i < len(blocks) {
			m.code("text", blocks[i])
		}
	}
}

// flags writes the table of a command's flags. Flags that the set common also has are listed by name only.
func (m *markdown) flags(c *cobra.Command, common *pflag.FlagSet) {
	var rows markdown
	var shared []string
	c.Flags().VisitAll(func(f *pflag.Flag) {
		if same := common.Lookup(f.Name); same != nil && same.Usage == f.Usage {
			shared = append(shared, "`--"+f.Name+"`")
		} else if !f.Hidden {
			_, description := pflag.UnquoteUsage(f)
			description = sentence(description)
			if value := flagDefault(f); value != "" {
				description += " The default is `" + value + "`."
			}
			rows.row("`"+strings.TrimSpace(flagSyntax(f))+"`", description)
		}
	})
	if rows.Len() > 0 {
		m.table("Flag", "Description")
		m.WriteString(rows.String())
	}
	if len(shared) > 0 {
		m.paragraph("[Common flags](#common-flags): " + strings.Join(shared, ", ") + ".")
	}
}

func sentence(text string) string { return inline(strings.ToUpper(text[:1]) + text[1:] + ".") }

// inline formats the words of a text that are code.
func inline(text string) string {
	words := strings.Fields(text)
	for i, word := range words {
		if parts := wordParts.FindStringSubmatch(word); codeWord.MatchString(parts[2]) {
			words[i] = parts[1] + "`" + parts[2] + "`" + parts[3]
		}
	}
	text = commandInText.ReplaceAllString(strings.Join(words, " "), "$1`$2`$3")
	return strings.ReplaceAll(text, "` `", " ") // a command and its flags form one span
}

// commandInText matches the name of a command, and the characters around it.
var commandInText = func() *regexp.Regexp {
	var names []string
	for _, c := range withDescendants(referenceRoot())[1:] {
		names = append(names, c.CommandPath())
	}
	pattern := regexp.MustCompile(`(^|[ (])(` + strings.Join(names, "|") + `)($|[ ).,;:])`)
	pattern.Longest()
	return pattern
}()

func TestInlineFormatsCode(t *testing.T) {
	got := inline("Run cairn node ls (with --host), not <node> or {{x}}, on A=B,...; see replace_after.")
	want := "Run `cairn node ls` (with `--host`), not `<node>` or `{{x}}`, on `A=B,...`; see `replace_after`."
	if got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
