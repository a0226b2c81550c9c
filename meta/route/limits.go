package route

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// MaxImmediateRetries limits how many leader hints in a row a request follows without a pause.
	MaxImmediateRetries = 5 // varies in [2, 5]
	// MaxLookupQuestions limits the requests of one lookup: three hops, and three more for stale descriptors.
	MaxLookupQuestions = 6
	// RefreshAfter is how long the nodes in a cached descriptor may report no leader before the index is asked for a
	// newer descriptor. It is also the interval between further index reads, and their timeout. It is longer than an
	// election, so that ordinary elections cause no reads, and well below RequestTimeout.
	RefreshAfter = 2 * time.Second
	// EarlyRefreshAfter is the interval between the index reads for an early descriptor (see isEarly). The first read
	// often fails, because the index has lost its leader too. The next one must follow soon after that election.
	EarlyRefreshAfter = 100 * time.Millisecond
	// MaxAttempts limits the attempts of a request, in case its deadline does not end it first. Pauses may end early
	// whenever a new leader is known, so the limit is generous.
	MaxAttempts = 1000
)
