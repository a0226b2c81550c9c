package tidy

import (
	"go/ast"
	"go/types"
	"regexp"
	"strings"
)

// ownBackoff lists the packages that double their pauses by hand. The examples use only what Cairn's users can import,
// and neither the contract with a database nor the simulated kernel may import internal/base.
var ownBackoff = []string{"examples", "shard", "linearizability/virtual"}

var pauseName = regexp.MustCompile(`(?i)(pause|wait|delay|retry|backoff|interval)$`)

// ruleBackoff: no statement has the form pause = min(2*pause, limit), with or without a lower bound.
func ruleBackoff(t *tree) (found []finding) {
	t.written(func(s *source) {
		if underAny(s.dir, ownBackoff) {
			return
		}
		ast.Inspect(s.ast, func(n ast.Node) bool {
			if assign, ok := n.(*ast.AssignStmt); ok && doublesPause(assign) {
				found = append(found, t.at(n.Pos(), "a pause is doubled by hand: use base.Backoff"))
			}
			return true
		})
	})
	return found
}

func doublesPause(assign *ast.AssignStmt) bool {
	for i, value := range assign.Rhs {
		name := types.ExprString(assign.Lhs[i])
		if pauseName.MatchString(name) && strings.Contains(types.ExprString(value), "(2 * "+name+",") {
			return true
		}
	}
	return false
}
