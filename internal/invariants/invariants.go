// Package invariants checks conditions that must always hold. Cheap ones are checked with Assert in every build.
// Expensive ones are guarded by `if invariants.Invariants`, a constant that is true with the build tag "invariants".
package invariants

import "fmt"

// Assert panics with the message unless ok. Continuing after a violated invariant could corrupt stored data.
func Assert(ok bool, format string, args ...any) {
	if !ok {
		panic("invariant broken: " + fmt.Sprintf(format, args...))
	}
}
