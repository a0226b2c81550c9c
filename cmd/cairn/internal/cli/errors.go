package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/status"
)

// Exit codes of all commands. Some commands have additional ones.
const (
	ExitOK     = 0
	ExitFailed = 1 // the command failed
	ExitUsage  = 2 // the command line is invalid, and nothing was done
)

// UsageError is an invalid command line, with all its problems.
type UsageError struct{ Problems []error }

// UsageErrorf returns a *UsageError with one problem.
func UsageErrorf(format string, args ...any) error {
	return &UsageError{Problems: []error{fmt.Errorf(format, args...)}}
}

func (e *UsageError) Error() string {
	if len(e.Problems) == 1 {
		return e.Problems[0].Error()
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%d errors:", len(e.Problems))
	for _, p := range e.Problems {
		b.WriteString("\n  - " + p.Error())
	}
	return b.String()
}

// ExitError ends a command with a specific exit code. It is for outcomes that scripts need to distinguish from an
// ordinary failure.
type ExitError struct {
	Code    int
	message string
}

// ExitErrorf returns an *ExitError with a formatted message.
func ExitErrorf(code int, format string, args ...any) error {
	return &ExitError{code, fmt.Sprintf(format, args...)}
}

func (e *ExitError) Error() string { return e.message }

// JoinUsageErrors joins the errors of a command line, and returns nil if there are none.
func JoinUsageErrors(errs ...error) error {
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	var out []error
	for _, err := range errs {
		if _, fromNode := status.FromError(err); fromNode {
			return err // the request that looks up a name has failed, so the command line may be valid
		}
		var usage *UsageError
		if errors.As(err, &usage) {
			out = append(out, usage.Problems...)
		} else {
			out = append(out, err)
		}
	}
	if len(out) == 0 {
		return nil
	}
	return &UsageError{Problems: out}
}

// Flatten undoes errors.Join. Any other error becomes a list of one.
func Flatten(err error) []error {
	if err == nil {
		return nil
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		return joined.Unwrap()
	}
	return []error{err}
}

// CauseIsAbove is part of the launcher's last line, which follows the error of its node.
const CauseIsAbove = "look for the cause above this line"
