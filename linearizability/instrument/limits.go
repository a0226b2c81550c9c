package instrument

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/token"
	"go/types"
	"regexp"
	"slices"
	"strings"
)

// Limit is a constant that declares the values with which the product must also work:
//
//	indexPageSize = 1000 // varies in [1, 1000]
//
// The bounds consist of literals and the units of package time. The constant becomes a variable, and so does each
// constant of its package that is derived from it. So all of their uses must have one type.
type Limit struct {
	Name     string // DIRECTORY.CONSTANT
	Min, Max int64
}

var (
	interval  = regexp.MustCompile(`^varies in \[([^,]+), ([^,]+)\]$`)
	timeUnits = strings.NewReplacer("time.Nanosecond", "1", "time.Microsecond", "1e3", "time.Millisecond", "1e6",
		"time.Second", "1e9", "time.Minute", "60e9", "time.Hour", "3600e9")
)

// varyLimits turns the limits of a package into variables.
func varyLimits(dir string, files []*source) (limits []Limit, err error) {
	varied := map[string]bool{}
	for _, s := range files {
		for _, spec := range s.constants() {
			comment := strings.TrimSpace(spec.Comment.Text())
			if !strings.HasPrefix(comment, "varies") {
				continue
			}
			limit, ok := parseLimit(dir+"."+spec.Names[0].Name, comment)
			if !ok || len(spec.Values) != 1 {
				return nil, fmt.Errorf("%s: want one constant with a comment such as: varies in [1, 4 << 10]",
					s.position(spec))
			}
			limits = append(limits, limit)
			s.makeVariable(spec, varied, fmt.Sprintf("simhook.Limit(%q, %%s)", limit.Name))
		}
	}
	for count := 0; count < len(varied); {
		count = len(varied)
		for _, s := range files {
			for _, spec := range s.constants() {
				if !varied[spec.Names[0].Name] && len(spec.Values) == 1 && mentions(spec.Values[0], varied) {
					s.makeVariable(spec, varied, "%s")
				}
			}
		}
	}
	return limits, nil
}

func parseLimit(name, comment string) (_ Limit, ok bool) {
	match := interval.FindStringSubmatch(comment)
	if match == nil {
		return Limit{}, false
	}
	var bounds []int64
	for _, text := range match[1:] {
		result, err := types.Eval(token.NewFileSet(), nil, token.NoPos, "int64("+timeUnits.Replace(text)+")")
		if err != nil {
			return Limit{}, false
		}
		bound, _ := constant.Int64Val(result.Value) // the conversion has made it exact
		bounds = append(bounds, bound)
	}
	return Limit{name, bounds[0], bounds[1]}, bounds[0] >= 0 && slices.IsSorted(bounds)
}

// makeVariable replaces a constant by a variable. format gets the constant's value, and yields the initializer.
func (s *source) makeVariable(spec *ast.ValueSpec, varied map[string]bool, format string) {
	name, value := spec.Names[0].Name, s.Source(spec.Values[0])
	if spec.Type != nil {
		value = s.Source(spec.Type) + "(" + value + ")"
	}
	varied[name] = true
	s.add(s.replace(spec, "_ = 0"), s.Append("var "+name+" = "+fmt.Sprintf(format, value)+"\n"))
}

// mentions reports whether an expression uses one of the named constants of its own package.
func mentions(e ast.Expr, names map[string]bool) (found bool) {
	ast.Inspect(e, func(n ast.Node) bool {
		if id, ok := n.(*ast.Ident); ok && names[id.Name] {
			found = true
		}
		_, ofOtherPackage := n.(*ast.SelectorExpr)
		return !ofOtherPackage
	})
	return found
}
