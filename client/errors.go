package client

import (
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
)

// Ambiguous reports that a write may or may not have taken effect, and may still do so. Cause is the reason why the
// response was lost.
type Ambiguous = base.Ambiguous

// Throttled reports that a node was overloaded and did not execute the request. Retry after RetryAfter.
type Throttled = base.Throttled

// NoKeyspace reports that the keyspace does not exist. The request had no effect.
type NoKeyspace = base.NoKeyspace

// Unavailable reports that no node could execute the request in time, and that it had no effect. Cause is the failure
// of the last attempt.
type Unavailable struct{ Cause error }

func (e *Unavailable) Error() string { return fmt.Sprintf("not executed: %v", e.Cause) }
func (e *Unavailable) Unwrap() error { return e.Cause }

// Errors for errors.Is.
var (
	// ErrCompacted reports that the requested revision was compacted.
	ErrCompacted = rpctypes.ErrCompacted
	// ErrFutureRevision reports that the requested revision does not exist yet.
	ErrFutureRevision = rpctypes.ErrFutureRev
	// ErrLeaseNotFound reports that the lease has ended, or never existed.
	ErrLeaseNotFound = rpctypes.ErrLeaseNotFound
	// ErrClosed reports that the client was closed.
	ErrClosed = errors.New("client is closed")
)
