package memory

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/assert"
)

// ErrTooLarge refuses a request whose response can never fit. The request had no effect. Clients retry no error with
// this code. Nodes recognize the error of another node by its code and message, so neither may change.
var ErrTooLarge = status.Error(codes.InvalidArgument, "the response is too large for the memory of the node: "+
	"read in pages, by setting a limit (etcdctl get --limit) and continuing after the last key at the same revision")

// ErrNoRoom ends a read that has to wait for room. The owner of the Account drops what was read, waits for
// Account.RetryBytes, and repeats the read. So a read that waits holds no memory, and no iterator of the engine.
var ErrNoRoom = errors.New("no memory for the response at the moment")

// Account counts the memory of one response while it is built, and holds room for it. It is not safe for concurrent
// use.
type Account struct {
	Hold
	copies int64 // the room for each byte that is charged
	limit  int64 // the most that may be charged
	used   int64
	wanted int64 // the highest value of used, including charges that have failed
}

type accountKey struct{}

// NewAccount returns an Account for a response to a client, which takes copies times the room of a gRPC response.
func (b *Budget) NewAccount(copies int64) Account {
	return Account{Hold: b.NewHold(), copies: copies, limit: b.MaxResponse() / copies}
}

// NewPeerAccount returns an Account for a response to a node that accepts at most limit bytes; 0 is no limit.
func (b *Budget) NewPeerAccount(limit uint64) *Account {
	a := &Account{Hold: Hold{budget: b, source: peersPool}, copies: 1, limit: b.MaxResponse()}
	if limit > 0 {
		a.limit = int64(min(uint64(a.limit), limit))
	}
	return a
}

// WithAccount returns a context whose reads of clients' keys are charged to a. They must not be concurrent.
func WithAccount(ctx context.Context, a *Account) context.Context {
	return context.WithValue(ctx, accountKey{}, a)
}

// AccountOf returns the Account of a context, or nil.
func AccountOf(ctx context.Context) *Account {
	a, _ := ctx.Value(accountKey{}).(*Account)
	return a
}

// Charge adds bytes to the response, or removes them if bytes is negative. It never waits. It fails with ErrTooLarge or
// ErrNoRoom, and then charges nothing.
func (a *Account) Charge(bytes int) error {
	used := a.used + int64(bytes)
	a.wanted = max(a.wanted, used)
	if used > a.limit {
		return ErrTooLarge
	}
	// Take room in steps, so that most keys take no lock.
	step := int64(freeBytes)
	if used > step && used*a.copies > a.Bytes() && !a.TryGrow(min(used+step, a.limit)*a.copies) {
		return ErrNoRoom
	}
	a.used = used
	return nil
}

// Used returns the sum of the charges.
func (a *Account) Used() int64 { return a.used }

// Rewind undoes the charges since Used returned used. The room stays held.
func (a *Account) Rewind(used int64) {
	assert.Debug(used >= 0 && used <= a.used, "an account is rewound to a sum that it never had")
	a.used = used
}

// RetryBytes returns the room to wait for after ErrNoRoom.
func (a *Account) RetryBytes() int64 {
	return min(max(retryFactor*a.wanted, int64(retryBytes)), a.limit) * a.copies
}

// Allowance returns how many bytes another node may add to the response. They arrive before they can be charged, so a
// large allowance needs room that is held already.
func (a *Account) Allowance() int64 {
	return max(1, min(max(a.Bytes()/a.copies, a.used+int64(retryBytes)), a.limit)-a.used)
}

// ExceedAllowance returns the error for a read whose part on another node is larger than Allowance.
func (a *Account) ExceedAllowance() error {
	offered := a.used + a.Allowance()
	if offered >= a.limit {
		return ErrTooLarge
	}
	a.wanted = max(a.wanted, offered)
	return ErrNoRoom
}
