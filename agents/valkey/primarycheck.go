package valkey

import (
	"context"
	"errors"
	"syscall"
	"time"

	"golang.org/x/sync/semaphore"
)

// primaryCheck tells the sentinel whether the primary that it is about to name has stepped down. The agent of a
// follower notices that only with its next request, but a client asks as soon as it has lost its connection.
//
// It is safe for concurrent use. It sends one request at a time, whose answer serves all callers that were waiting.
type primaryCheck struct {
	machine *machine

	turn    *semaphore.Weighted // guards the fields below
	server  *connection         // nil before the first request
	askedAt time.Time           // when the latest request to server was sent
	isGone  bool                // the result of that request
}

func newPrimaryCheck(m *machine) *primaryCheck {
	return &primaryCheck{machine: m, turn: semaphore.NewWeighted(1)}
}

// hasSteppedDown reports whether the server at an address is now a replica, or has exited. It returns false if the
// server does not answer within primaryCheckTimeout, because a primary may be busy or far away.
func (c *primaryCheck) hasSteppedDown(address string) bool {
	calledAt := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), primaryCheckTimeout)
	defer cancel()
	if c.turn.Acquire(ctx, 1) != nil {
		return false
	}
	defer c.turn.Release(1)
	if c.server == nil || c.server.address != address {
		c.close()
		c.server = c.machine.connect(address, c.machine.peerLogins)
		c.askedAt = time.Time{}
	}
	if c.askedAt.Before(calledAt) {
		c.askedAt = time.Now()
		i, err := c.server.info(ctx, "replication")
		c.isGone = err == nil && !i.isPrimary() || errors.Is(err, syscall.ECONNREFUSED)
	}
	return c.isGone
}

// close must not run beside another call.
func (c *primaryCheck) close() {
	if c.server != nil {
		c.server.close()
	}
}
