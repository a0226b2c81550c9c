package hosts

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// lookupTimeout ends a look-up. It lets the system's resolver try a second name server after its default of 5 s.
	lookupTimeout = 8 * time.Second
	// answerWait is how long a caller waits for a look-up if earlier addresses are known. It can add to a failover, and
	// a working name server answers within milliseconds. firstAnswerWait applies instead to addresses that an earlier
	// process has stored, because those are more likely to be outdated.
	answerWait      = 200 * time.Millisecond
	firstAnswerWait = time.Second
	// minDialTimeout is the least time that each address of a host gets, so that one lost packet does not exclude it.
	minDialTimeout = 2 * time.Second
)
