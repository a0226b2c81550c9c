// Package assert checks the invariants of Cairn's own code. An assertion must never depend on what a client, a peer, a
// database or a disk sends: such input gets an error.
//
//	function             in tests                     in a release
//	That                 panics                       panics
//	Debug                panics                       does nothing
//	if Expensive {...}   with the tag "invariants"    is not compiled
//
// The arguments of a message are evaluated, and may be allocated, even if the condition holds. So an assertion that
// runs for each request should have a constant message.
package assert

import (
	"fmt"
	"os"
	"testing"
)

// Variable names the environment variable that turns Debug on in a program that is not a Go test, if it is not empty.
// It lacks the prefix CAIRN_, because a node does not pass such variables on to its agent.
const Variable = "DEBUG_ASSERTIONS"

// That panics unless ok. Use it where continuing could corrupt data, lose a write, or let two leaders serve.
func That(ok bool, format string, args ...any) {
	if !ok {
		fail(format, args)
	}
}

// Debug panics unless ok, but only in tests. Use it where the crash of a user's node would do more harm than the
// violation.
func Debug(ok bool, format string, args ...any) {
	if !ok {
		failInTests(format, args)
	}
}

func failInTests(format string, args []any) {
	if testing.Testing() || os.Getenv(Variable) != "" {
		fail(format, args)
	}
}

func fail(format string, args []any) {
	panic("invariant broken: " + fmt.Sprintf(format, args...))
}
