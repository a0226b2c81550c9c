// Package checkers tests finished histories. Each file checks one property.
package checkers

import (
	"cmp"
	"slices"

	"github.com/cairndb/cairn/linearizability"
)

// All returns the checkers that apply to every workload.
func All(prefix string) []linearizability.Checker {
	return []linearizability.Checker{Revisions(prefix), PhantomWrites(prefix), LostWrites(prefix)}
}

// AllMultiRange is like All, for a keyspace with many ranges, whose revisions are independent. If perKey is set, only
// revisions of the same key are compared. Otherwise revisions are compared within each group, which consists of the
// keys that are equal up to the last slash, such as a/1 and a/2.
func AllMultiRange(prefix string, perKey bool) []linearizability.Checker {
	return []linearizability.Checker{RevisionsMultiRange(prefix, perKey), PhantomWrites(prefix), LostWrites(prefix)}
}

// sortFindings sorts violations by their text.
func sortFindings(found []linearizability.Violation) {
	slices.SortFunc(found, func(a, b linearizability.Violation) int { return cmp.Compare(a.What, b.What) })
}
