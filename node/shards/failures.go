package shards

import (
	"errors"
	"time"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/node/shards/agentclient"
)

// failures counts the recent failures of a copy's storage.
type failures struct {
	count       int
	first, last time.Time
	cause       error     // the cause of the last failure
	retryAt     time.Time // until then the copy neither follows nor takes part in choosing a leader
}

func (f *failures) add(cause error) {
	assert.Debug(cause != nil, "a success counts as a failure")
	now := time.Now()
	if now.Sub(f.last) > failureTTL {
		*f = failures{first: now}
	}
	f.count, f.last, f.cause = f.count+1, now, cause
}

// recent returns the number of failures that have not been forgotten.
func (f *failures) recent() int {
	if time.Since(f.last) > failureTTL {
		return 0
	}
	return f.count
}

// persist reports whether the failures have been too many, over too long a time, to be a passing fault.
func (f *failures) persist() bool {
	return f.count >= refusalFailures && f.last.Sub(f.first) >= refusalTime
}

// refusal returns the reason for the last failure if the storage keeps failing, or "".
// The argument started is true if the copy has started since that failure. If the failure was a detached agent, a start
// proves that the agent is back, and ends the refusal. After any other failure a start proves nothing, because a copy
// may keep starting and then failing in the background.
func (f *failures) refusal(started bool) string {
	failing := f.last.Sub(f.first)
	if errors.Is(f.cause, agentclient.ErrDetached) && (started || failing < agentRestartTime) {
		return ""
	}
	if !f.persist() || time.Since(f.last) > refusalTime && time.Now().After(f.retryAt) {
		return ""
	}
	return reasonOf(f.cause)
}
