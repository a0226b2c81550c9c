package tidy

import (
	"go/ast"
	"go/token"
	"strings"
)

// ruleOneEffect: the head of an if or a switch hides no effect. A reader takes it for a part of the condition.
func ruleOneEffect(t *tree) (found []finding) {
	for _, s := range t.source {
		if s.generated {
			continue
		}
		ast.Inspect(s.ast, func(n ast.Node) bool {
			var head ast.Stmt
			switch n := n.(type) {
			case *ast.IfStmt:
				head = n.Init
			case *ast.SwitchStmt:
				head = n.Init
			}
			if head != nil && !feedsCondition(head) {
				found = append(found, t.at(head.Pos(), "hidden statement: put it on a separate line"))
			}
			return true
		})
	}
	return found
}

// feedsCondition reports whether a statement declares variables, or assigns plain variables of which the last is an
// error or ok.
func feedsCondition(head ast.Stmt) bool {
	assignment, ok := head.(*ast.AssignStmt)
	if !ok {
		return false
	}
	var last string
	for _, target := range assignment.Lhs {
		variable, ok := target.(*ast.Ident)
		if !ok {
			return false
		}
		last = strings.ToLower(variable.Name)
	}
	return assignment.Tok == token.DEFINE || strings.HasSuffix(last, "err") || last == "ok"
}
