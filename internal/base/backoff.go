package base

import "time"

// Backoff describes pauses that double from Min until they reach Max. It has no clock and no state, so cores can use
// it: the caller keeps either the previous pause or the number of failures, and resets that to 0 after a success.
//
// Invariant: 0 < Min <= Max.
type Backoff struct {
	Min, Max time.Duration
}

// Next returns the pause that follows the previous one. It returns Min if previous is 0.
func (b Backoff) Next(previous time.Duration) time.Duration {
	if previous > b.Max/2 {
		return b.Max
	}
	return max(2*previous, b.Min)
}

// After returns the pause after a number of consecutive failures: min(Min * 2^(failures-1), Max). It returns 0 if
// failures <= 0, and does not overflow.
func (b Backoff) After(failures int) time.Duration {
	var pause time.Duration
	for ; failures > 0 && pause < b.Max; failures-- {
		pause = b.Next(pause)
	}
	return pause
}

var (
	// RetryBackoff paces the attempts of a request.
	RetryBackoff = Backoff{Min: RetryMin, Max: RetryMax}
	// ReconnectBackoff paces the attempts to open a connection or a stream.
	ReconnectBackoff = Backoff{Min: ReconnectMin, Max: ReconnectMax}
)
