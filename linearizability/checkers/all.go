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

// AllMultiRange is All for a keyspace with many ranges. Revisions are ordered only within a key or, unless perKey is
// set, within a group: the keys that are equal up to the last slash.
func AllMultiRange(prefix string, perKey bool) []linearizability.Checker {
	return []linearizability.Checker{RevisionsMultiRange(prefix, perKey), PhantomWrites(prefix), LostWrites(prefix)}
}

// sortFindings sorts violations by their text.
func sortFindings(found []linearizability.Violation) {
	slices.SortFunc(found, func(a, b linearizability.Violation) int { return cmp.Compare(a.What, b.What) })
}
