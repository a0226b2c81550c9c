package tidy

import (
	"go/ast"
	"go/token"
	"go/types"
	"regexp"
	"slices"
)

// errorTextAllowed lists the files that may match the text of an error, with the reason.
var errorTextAllowed = map[string]string{
	"client/call.go":            "gRPC reports a failed dial only as text; the match only selects a hint",
	"client/watchstream.go":     "etcd's protocol has only a text for the reason why a watch ends",
	"kv/engine/pebbleerrors.go": "Pebble has no error value for a format that is too new",
	"kv/eval/prepare.go":        "the protocol between nodes identifies a refused operation by etcd's message",
	"transport/errors.go":       "the protocol between nodes identifies the cause of an ambiguous error by its message",
}

// These patterns apply to the source of an expression, because the rules have no types.
var (
	errorText = regexp.MustCompile(`\.(Error|Message)\(\)|\.ErrorDesc\(|fmt\.Sprint\(err\)`)
	// messageText matches the fields and variables that hold a text for people, such as the cause of a problem.
	messageText = regexp.MustCompile(`(?i)(^|\.)(get)?` +
		`(cause|error|evidence|failure|message|outcome|problem|reason|refusal|slow|verdict|waiting|why)(\(\))?$`)
	textPredicate = regexp.MustCompile(`^strings\.(Contains|EqualFold|Has|Cut(Prefix|Suffix))|\.MatchString$`)
	// fixedText matches a literal, and the text of a sentinel. A comparison with a variable, as for logging an error
	// only once, does not depend on the wording.
	fixedText   = regexp.MustCompile(`^".+"$|\b[Ee]rr[A-Z]|\.ErrorDesc\(`)
	textMatcher = regexp.MustCompile(`^strings\.(Contains|Cut|EqualFold|Has|(Last)?Index|Split|Trim(Prefix|Suffix))` +
		`|\.(Replace|MatchString|Find(All)?String)\w*$`)
)

// ruleErrorText: the product does not compare, search or rewrite the text of an error, and bases no decision on the
// words of another message. The test harnesses may, because they see the product as its users do.
func ruleErrorText(t *tree) (found []finding) {
	t.written(func(s *source) {
		if errorTextAllowed[s.path] == "" && !under(s.dir, "linearizability") && s.dir != "internal/rig" {
			found = append(found, t.errorTextMatches(s)...)
		}
	})
	return found
}

// errorTextMatches follows the text of an error through the variables of a function, but not into other functions.
func (t *tree) errorTextMatches(s *source) (found []finding) {
	holdsText := map[string]bool{}
	isText := func(e ast.Expr) bool {
		source := types.ExprString(e)
		return holdsText[source] || errorText.MatchString(source)
	}
	isMessage := func(e ast.Expr) bool { return messageText.MatchString(types.ExprString(e)) }
	isFixed := func(e ast.Expr) bool { return fixedText.MatchString(types.ExprString(e)) }
	ast.Inspect(s.ast, func(n ast.Node) bool {
		matches := false
		switch n := n.(type) {
		case *ast.FuncDecl:
			clear(holdsText)
		case *ast.AssignStmt:
			for i, value := range n.Rhs {
				if isText(value) {
					holdsText[types.ExprString(n.Lhs[i])] = true
				}
			}
		case *ast.BinaryExpr:
			compares := n.Op == token.EQL || n.Op == token.NEQ
			matches = compares && (isText(n.X) || isText(n.Y)) && (isFixed(n.X) || isFixed(n.Y))
		case *ast.SwitchStmt:
			matches = n.Tag != nil && isText(n.Tag)
		case *ast.CallExpr:
			matches = textMatcher.MatchString(types.ExprString(n.Fun)) && slices.ContainsFunc(n.Args, isText) ||
				textPredicate.MatchString(types.ExprString(n.Fun)) && slices.ContainsFunc(n.Args, isMessage)
		}
		if matches {
			found = append(found, t.at(n.Pos(), "match on the text of an error: use errors.Is, or a field of its type"))
		}
		return true
	})
	return found
}
