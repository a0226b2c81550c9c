// Package invariants checks conditions that must always hold. Cheap ones are checked with Check in every build.
// Expensive ones are guarded by `if invariants.Enabled`, a constant that is true with the build tag "invariants".
package invariants

import "fmt"

// Check panics with the message unless ok. Continuing after a violated invariant could corrupt stored data.
func Check(ok bool, format string, args ...any) {
	if !ok {
		panic("invariant broken: " + fmt.Sprintf(format, args...))
	}
}
