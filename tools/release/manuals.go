package main

import (
	"bytes"
	"fmt"
	"io"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Man pages are converted from the output of --help. Unlike cobra/doc, that needs no Markdown parser in the binaries,
// keeps tables and the names of the flags' values, and also covers a program that does not use cobra.

// completions are the paths at which shells look for the completion of a program.
var completions = map[string]string{
	"bash": "share/bash-completion/completions/%s",
	"fish": "share/fish/vendor_completions.d/%s.fish",
	"zsh":  "share/zsh/vendor-completions/_%s",
}

var (
	// sectionHeading matches a heading such as "Cluster Commands:", or the footer that ends the last section.
	sectionHeading = regexp.MustCompile(
		`(?m)^(?:[A-Z][\w -]* )?(Usage|Aliases|Examples|Commands|Flags):\n|^Use ".*" for more .*\n`)

	flagLine     = regexp.MustCompile(`(?m)^ +(\S.*?)  +(\S.*)$`) // a flag and its description
	commandLine  = regexp.MustCompile(`(?m)^  (\S+) +(.*)$`)      // a subcommand and its summary
	continuation = regexp.MustCompile(`\n {8,}`)                  // a line break within the description of a flag

	// escape escapes the characters that roff would interpret, or replace with typographic ones.
	escape = strings.NewReplacer(`\`, `\e`, "-", `\-`, "'", `\(aq`, "`", `\(ga`,
		"~", `\(ti`, "^", `\(ha`, "\n.", "\n\\&.").Replace
)

// generateManuals returns the man pages and completions of the programs in dir.
func (r *release) generateManuals(dir string) (tree, error) {
	files := tree{}
	for program, summary := range map[string]string{
		"cairn":          "Cluster manager for distributed databases",
		"cairn-postgres": "Run PostgreSQL under Cairn",
		"cairn-valkey":   "Run Valkey under Cairn",
		"cairn-etcd":     "Run etcd under Cairn",
		"cairn-kube":     "Run Cairn on Kubernetes",
	} {
		if err := r.addPages(files, dir, []string{program}, summary); err != nil {
			return nil, err
		}
	}
	for _, program := range []string{"cairn", "cairn-postgres", "cairn-valkey"} {
		for shell, path := range completions {
			script, err := output(exec.Command(filepath.Join(dir, program), "completion", shell))
			if err != nil {
				return nil, err
			}
			files[fmt.Sprintf(path, program)] = &file{Data: []byte(script), Mode: 0o644}
		}
	}
	return files, nil
}

// addPages adds the man pages of a command and of its subcommands. words is the command, such as {"cairn", "node"}.
func (r *release) addPages(files tree, dir string, words []string, summary string) error {
	cmd := exec.Command(filepath.Join(dir, words[0]), words[1:]...)
	cmd.Args = append(cmd.Args, "--help")
	// Otherwise the default of --host depends on whether this machine runs a node.
	cmd.Env = []string{"CAIRN_HOST=127.0.0.1:7400"}
	help, err := cmd.CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s: %w\n%s", cmd, err, help)
	}
	page, subcommands := r.manPage(words, summary, string(help))
	var compressed bytes.Buffer
	compressor := newGzipWriter(&compressed)
	_, _ = io.WriteString(compressor, page) // writing to a buffer cannot fail
	_ = compressor.Close()
	files["share/man/man1/"+strings.Join(words, "-")+".1.gz"] = &file{Data: compressed.Bytes(), Mode: 0o644}
	for _, sub := range subcommands {
		if err := r.addPages(files, dir, append(slices.Clone(words), sub.name), sub.summary); err != nil {
			return err
		}
	}
	return nil
}

type subcommand struct{ name, summary string }

// manPage converts the help of a command to roff.
func (r *release) manPage(words []string, summary, help string) (page string, subcommands []subcommand) {
	bodies := sectionHeading.Split(help, -1)
	sections := map[string]string{}
	for i, m := range sectionHeading.FindAllStringSubmatch(help, -1) {
		sections[m[1]] += bodies[i+1] // commands and flags may come in several groups
	}
	name := strings.Join(words, "-")
	var commands, options, parent string
	for _, m := range commandLine.FindAllStringSubmatch(sections["Commands"], -1) {
		if sub := (subcommand{name: m[1], summary: m[2]}); sub.name != "help" && sub.name != "completion" {
			subcommands = append(subcommands, sub)
			commands += fmt.Sprintf(".TP\n.BR %s (1)\n%s\n", escape(name+"-"+sub.name), escape(sub.summary))
		}
	}
	for _, m := range flagLine.FindAllStringSubmatch(continuation.ReplaceAllString(sections["Flags"], "  "), -1) {
		syntax, description := m[1], strings.ReplaceAll(m[2], "  ", " ")
		options += fmt.Sprintf(".TP\n\\fB%s\\fR\n\\&%s\n", escape(syntax), escape(description))
	}
	if len(words) > 1 {
		parent = fmt.Sprintf(".BR %s (1)\n", escape(strings.Join(words[:len(words)-1], "-")))
	}

	page = fmt.Sprintf(".TH %s 1 %s \"Cairn %s\" \"Cairn Manual\"\n.nh\n.ad l\n",
		strings.ToUpper(name), r.date.Format(time.DateOnly), r.version)
	for _, s := range []struct{ title, body string }{
		{"NAME", escape(name + " - " + summary + "\n")},
		{"SYNOPSIS", paragraphs(sections["Usage"])},
		{"DESCRIPTION", paragraphs(bodies[0])},
		{"ALIASES", paragraphs(sections["Aliases"])},
		{"COMMANDS", commands},
		{"OPTIONS", options},
		{"EXAMPLES", paragraphs(sections["Examples"])},
		{"SEE ALSO", parent},
	} {
		if s.body != "" {
			page += ".SH " + s.title + "\n" + s.body
		}
	}
	return page, subcommands
}

// paragraphs converts text to roff. Paragraphs with indented lines keep their layout.
func paragraphs(text string) string {
	var all []string
	for p := range strings.SplitSeq(strings.Trim(text, "\n"), "\n\n") {
		p = escape("\n" + p + "\n")
		switch {
		case strings.Contains(p, "\n "):
			all = append(all, ".nf"+p+".fi\n")
		case strings.TrimSpace(p) != "":
			all = append(all, p[1:])
		}
	}
	return strings.Join(all, ".PP\n")
}
