package instrument

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"slices"
	"strings"
)

// File is a parsed source file of Go.
type File struct {
	Syntax *ast.File
	Text   string
}

// Edit replaces Length bytes at an offset of a file's original text.
type Edit struct {
	Offset, Length int
	Text           string
}

// Parse parses the text of a file, with its comments.
func Parse(text string) (File, error) {
	syntax, err := parser.ParseFile(token.NewFileSet(), "", text, parser.ParseComments|parser.SkipObjectResolution)
	return File{syntax, text}, err
}

// Source returns the text of a node.
func (f File) Source(n ast.Node) string { return f.Text[f.offset(n.Pos()):f.offset(n.End())] }

// Insert returns the edit that adds text at a position.
func (f File) Insert(at token.Pos, text string) Edit { return Edit{Offset: f.offset(at), Text: text} }

// Append returns the edit that adds text to the end of the file.
func (f File) Append(text string) Edit { return Edit{Offset: len(f.Text), Text: text} }

// With returns the text of the file after edits that do not overlap.
func (f File) With(edits []Edit) string {
	text, lastFirst := f.Text, func(a, b Edit) int { return b.Offset - a.Offset }
	for _, e := range slices.SortedStableFunc(slices.Values(edits), lastFirst) {
		text = text[:e.Offset] + e.Text + text[e.Offset+e.Length:]
	}
	return text
}

// Arguments returns the arguments that pass on a list of parameters, which may be nil. The edits name the parameters
// that are unnamed or blank after their positions.
func (f File) Arguments(list *ast.FieldList) (names []string, edits []Edit) {
	for _, field := range Fields(list) {
		if len(field.Names) == 0 {
			names = append(names, fmt.Sprint("_", field.Pos()))
			edits = append(edits, f.Insert(field.Pos(), fmt.Sprint("_", field.Pos(), " ")))
		}
		for _, id := range field.Names {
			name := id.Name
			if name == "_" {
				name += fmt.Sprint(id.Pos())
				edits = append(edits, f.Insert(id.End(), fmt.Sprint(id.Pos())))
			}
			names = append(names, name)
		}
		if _, variadic := field.Type.(*ast.Ellipsis); variadic {
			names[len(names)-1] += "..."
		}
	}
	return names, edits
}

// Fields returns the fields of a list, which may be nil.
func Fields(list *ast.FieldList) []*ast.Field {
	if list == nil {
		return nil
	}
	return list.List
}

// replace returns the edit that replaces a node by text of one line. It keeps the numbers of all later lines.
func (f File) replace(n ast.Node, text string) Edit {
	old := f.Source(n)
	return Edit{f.offset(n.Pos()), len(old), text + strings.Repeat("\n", strings.Count(old, "\n"))}
}

func (f File) line(p token.Pos) int   { return 1 + strings.Count(f.Text[:f.offset(p)], "\n") }
func (f File) offset(p token.Pos) int { return int(p - f.Syntax.FileStart) }
