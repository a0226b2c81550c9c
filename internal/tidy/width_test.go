package tidy

import (
	"fmt"
	"go/scanner"
	"go/token"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// A line fits into one half of a side-by-side review.
const (
	maxColumns = 120
	tabColumns = 4
)

var (
	generatedHeader = regexp.MustCompile(`(?m)^// Code generated .* DO NOT EDIT\.$`)
	urlComment      = regexp.MustCompile(`^\s*//\s+(\S+ )?https?://\S+$`)
	// singleString matches a line with only a string, and perhaps the name of its field and closing punctuation.
	singleString = regexp.MustCompile(`^\s*(\w+: +)?("([^"\\]|\\.)*"|` + "`[^`]*`" + `)[,)}]*( \+)?$`)
)

// ruleWidth: handwritten lines of Go end at maxColumns. A URL or a single string may be longer, so that a search for
// its text finds it.
func ruleWidth(t *tree) (found []finding) {
	for _, path := range slices.Sorted(maps.Keys(t.text)) {
		text := t.text[path]
		if !strings.HasSuffix(path, ".go") || generatedHeader.MatchString(text) {
			continue
		}
		inString := linesInsideStrings(text)
		for i, line := range strings.Split(text, "\n") {
			columns := utf8.RuneCountInString(line) + (tabColumns-1)*strings.Count(line, "\t")
			if columns <= maxColumns || inString[i] || singleString.MatchString(line) || urlComment.MatchString(line) {
				continue
			}
			const fix = "give a part of the expression a name, or break the line"
			problem := fmt.Sprintf("%d columns, more than %d: %s", columns, maxColumns, fix)
			found = append(found, finding{where(path, i), problem})
		}
	}
	return found
}

// linesInsideStrings returns the lines, counted from 0, that lie entirely inside a raw string.
func linesInsideStrings(text string) map[int]bool {
	file := token.NewFileSet().AddFile("", -1, len(text))
	var s scanner.Scanner
	s.Init(file, []byte(text), nil, 0)
	inside := map[int]bool{}
	for pos, kind, literal := s.Scan(); kind != token.EOF; pos, kind, literal = s.Scan() {
		if kind == token.STRING {
			for i := range strings.Count(literal, "\n") - 1 {
				inside[file.Line(pos)+i] = true
			}
		}
	}
	return inside
}
