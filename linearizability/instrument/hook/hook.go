// Package hook connects the code that package instrument inserts into the product with the harness, which sets the
// variables. Only programs that run in virtual time link it. They run one goroutine at a time, so it needs no locks.
package hook

import (
	"bytes"
	"context"
	"os"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
)

// Contract tells how the calls of a seam are permitted to fail.
type Contract int

// The contracts of the seams.
const (
	Read    Contract = iota // a read of a range, which fails without an effect
	Write                   // a write to a range, whose outcome may be unknown
	RPC                     // a unary call of gRPC
	Stream                  // the opening of a stream of gRPC, or one message on it
	Storage                 // a call of the database
	Engine                  // a call of the storage engine, which fails if the disk does
)

// Context lets the inserted code name this type in files that do not import its package.
type Context = context.Context

// WithCancel does the same for a function.
func WithCancel(ctx Context) (Context, context.CancelFunc) { return context.WithCancel(ctx) }

// Fault replaces a call, and returns its error. It may make the real call through call, even after it has returned. ctx
// is the context of the call, or nil if it has none.
type Fault func(ctx Context, call func(Context)) error

// The harness sets these variables. Each may be nil. None may take a lock, and only OnCall may sleep.
var (
	// OnCall is called at the start of each call of a seam. It returns nil if the call is to proceed as usual.
	OnCall func(c Contract, name string) Fault
	// OnBranch is called when a branch that handles an error is entered. Its position has the form FILE:LINE.
	OnBranch func(position string)
	// OnSignal is called before a loop is woken through a channel.
	OnSignal func(c chan<- struct{}, position string)
	// OnLease is called after the leader lease of a range has changed on a store. until returns the end of the lease by
	// the store's clock, and may be called by any process. It is nil if the lease has ended.
	OnLease func(store any, rangeID uint64, until func() int64)
	// OnSupport is called after a peer has answered a store's request for support, with the time of the store's clock.
	OnSupport func(store any, now int64)
)

// LimitsVariable names the environment variable with the values of limits, each as NAME=INTEGER, separated by commas.
const LimitsVariable = "VIRTUAL_LIMITS"

// Limit returns the value that LimitsVariable gives to a limit, or else its default.
func Limit[T ~int | ~int32 | ~int64 | ~uint | ~uint32 | ~uint64](name string, byDefault T) T {
	for entry := range strings.SplitSeq(os.Getenv(LimitsVariable), ",") {
		if text, found := strings.CutPrefix(entry, name+"="); found {
			value, err := strconv.ParseInt(text, 10, 64)
			if err != nil {
				panic(err)
			}
			return T(value)
		}
	}
	return byDefault
}

// Call calls OnCall.
func Call(c Contract, name string) Fault {
	if OnCall == nil {
		return nil
	}
	return OnCall(c, name)
}

// Branch calls OnBranch.
func Branch(position string) {
	if OnBranch != nil {
		OnBranch(position)
	}
}

// Signal calls OnSignal, and returns c.
func Signal(c chan<- struct{}, position string) chan<- struct{} {
	if OnSignal != nil {
		OnSignal(c, position)
	}
	return c
}

// Copy returns a copy of a message or of bytes, and any other argument itself. A Fault may use the copy after the
// caller has reused the original.
func Copy[T any](argument T) T {
	switch v := any(argument).(type) {
	case proto.Message:
		return any(proto.Clone(v)).(T)
	case []byte:
		return any(bytes.Clone(v)).(T)
	}
	return argument
}
