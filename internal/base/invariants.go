package base

import "fmt"

// Assert panics with the message unless ok. Continuing after a violated invariant could corrupt stored data.
// Cheap conditions are checked in every build. Expensive ones are guarded by `if base.Invariants`, a constant that is
// true with the build tag "invariants".
func Assert(ok bool, format string, args ...any) {
	if !ok {
		panic("invariant broken: " + fmt.Sprintf(format, args...))
	}
}
