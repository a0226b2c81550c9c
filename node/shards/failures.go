package shards

import (
	"errors"
	"time"

	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// failures counts the recent failures of a copy's storage.
type failures struct {
	count       int
	first, last time.Time
	cause       error     // the cause of the last failure
	retryAt     time.Time // until then the copy neither follows nor takes part in choosing a leader
}

func (f *failures) add(cause error) {
	now := time.Now()
	if now.Sub(f.last) > failureTTL {
		*f = failures{first: now}
	}
	f.count, f.last, f.cause = f.count+1, now, cause
}

// refusal returns the reason for the last failure if the storage keeps failing, or "".
// The argument started is true if the copy has started since that failure. If the failure was a detached agent, a start
// proves that the agent is back, and ends the refusal. After any other failure a start proves nothing, because a copy
// may keep starting and then failing in the background.
func (f *failures) refusal(started bool) string {
	failing := f.last.Sub(f.first)
	if errors.Is(f.cause, errDetached) && (started || failing < agentRestartTime) {
		return ""
	}
	if f.count < refusalFailures || failing < refusalTime || time.Since(f.last) > refusalTime {
		return ""
	}
	return reasonOf(f.cause)
}

// backoffError returns the last failure while it is too early to use the copy again.
func (c *localCopy) backoffError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Now().Before(c.failures.retryAt) {
		return errors.New(reasonOf(c.failures.cause))
	}
	return nil
}

// onFailed handles a copy that could not lead, or has stopped in the background. A leader gives up its epoch, and a
// follower starts again.
func (s *Shards) onFailed(c *localCopy, reason string) {
	c.mu.Lock()
	repeated := reasonOf(c.failures.cause) == reason && time.Since(c.failures.last) <= failureTTL
	c.failures.add(errors.New(reason))
	c.failures.retryAt = time.Now().Add(base.RetryBackoff.After(c.failures.count + 1))
	c.mu.Unlock()
	if !repeated {
		s.recordEvent(c.shardName, &clusterpb.Event{Kind: clusterpb.Kind_KIND_REFUSED, Message: reason})
	}
	c.onStorageEnded()
	s.wake(c)
}

// Refusal returns the reason why the storage refuses the copy of a range, or "". It records a refusal as an event.
func (s *Shards) Refusal(id base.RangeID) string {
	c := s.findCopy(id)
	if c == nil {
		return ""
	}
	c.mu.Lock()
	reason := c.failures.refusal(c.started)
	c.mu.Unlock()
	if reason != "" {
		s.recordEvent(c.shardName, &clusterpb.Event{
			Kind:    clusterpb.Kind_KIND_REFUSED,
			Message: "the storage refuses a new copy: " + reason,
		})
	}
	return reason
}

// reasonOf returns the text of an error without its gRPC status code.
func reasonOf(err error) string { return status.Convert(err).Message() }
