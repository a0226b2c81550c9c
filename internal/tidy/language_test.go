package tidy

import (
	"fmt"
	"go/scanner"
	"go/token"
	"regexp"
	"sort"
	"strings"
)

// phrases are wordings that hide who does what, and what to write instead. Groups keep the patterns from matching
// themselves.
var phrases = []struct {
	pattern string // a space matches any white space, so that a phrase may continue on the next line
	instead string
}{
	{`says (whether|which|how many|who)`, `write "reports whether …" or "returns …"`},
	{`(who)ever`, "name the component that acts: the leader, the caller, a client"},
	{`(some|no)body`, `name the component: "no node", "a client"`},
	{`(who|what) (is|are|was|were) told`, `write "… notifies …" or "… receives …"`},
	{`(take|takes|took|taking) note`, `write "records …"`},
	{`as (it|they) must be`, `write "correct" or "consistent", or name the condition`},
	{`for (ever)`, `write "permanently" or "indefinitely", or name the end`},
	{`is (another)`, `write "differs", or name both values`},
	{`(go|goes|going|went) on`, `write "continues" or "resumes"`},
	{`(begu)n`, `write "started"`},
	{`of (before)`, `write "previous" or "earlier"`},
	{`(come|comes|came) to rest`, `write "quiesces" or "becomes idle"`},
	{`(be)(fall|falls|fell)`, `write "affects"`},
}

// anyPhrase matches all phrases in lower-case text. It has one named group for each, because a single pass is much
// faster.
var anyPhrase = func() *regexp.Regexp {
	var all []string
	for i, ph := range phrases {
		all = append(all, fmt.Sprintf("(?P<p%d>%s)", i, strings.ReplaceAll(ph.pattern, " ", `\s+`)))
	}
	return regexp.MustCompile(`\b(?:` + strings.Join(all, "|") + `)\b`)
}()

// ruleLanguage: comments, strings and documents name the component that acts, and use the terms of the field.
func ruleLanguage(t *tree) (found []finding) {
	for p, text := range t.text {
		if p != "CHANGELOG.md" && !strings.HasSuffix(p, ".pb.go") && !strings.HasSuffix(p, ".pb.gw.go") {
			found = append(found, phrasesIn(p, text)...)
		}
	}
	sort.Slice(found, func(i, j int) bool { return found[i].where < found[j].where })
	return found
}

// phrasesIn returns the phrases in a file. In Go files, it searches comments and strings only.
func phrasesIn(p, text string) (found []finding) {
	if strings.HasSuffix(p, ".go") {
		text = commentsAndStrings(text)
	}
	text = strings.ToLower(text)
	for _, at := range anyPhrase.FindAllStringSubmatchIndex(text, -1) {
		what := strings.Join(strings.Fields(text[at[0]:at[1]]), " ")
		for i, ph := range phrases {
			if at[2*anyPhrase.SubexpIndex(fmt.Sprintf("p%d", i))] >= 0 {
				found = append(found, finding{
					where(p, strings.Count(text[:at[0]], "\n")), fmt.Sprintf("%q: %s", what, ph.instead),
				})
			}
		}
	}
	return found
}

// commentsAndStrings returns a Go source of the same length, in which code is replaced by semicolons and comment
// markers by spaces.
func commentsAndStrings(text string) string {
	file := token.NewFileSet().AddFile("", -1, len(text))
	var s scanner.Scanner
	s.Init(file, []byte(text), func(token.Position, string) {}, scanner.ScanComments)
	out := []byte(text)
	for i, c := range out {
		if c != '\n' && c != '\t' && c != ' ' {
			out[i] = ';'
		}
	}
	for {
		pos, tok, lit := s.Scan()
		switch tok {
		case token.EOF:
			return string(out)
		case token.COMMENT, token.STRING:
			at := file.Offset(pos)
			copy(out[at:], lit)
			if strings.HasPrefix(lit, "//") {
				out[at], out[at+1] = ' ', ' '
			}
		}
	}
}
