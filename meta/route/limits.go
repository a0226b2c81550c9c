package route

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// RetryHints limits how many leader hints in a row a request follows without a pause.
	RetryHints = 5
	// LookupQuestions limits the requests of one lookup: three hops, and three more for stale descriptors.
	LookupQuestions = 6
	// RefreshAfter is how long no node listed in a cached descriptor may know a leader of the range before the
	// descriptor is suspect, and the index is read. It is also the interval of further reads, and their timeout. It is
	// longer than an election, so that ordinary ones cause no reads, and well below RequestTimeout.
	RefreshAfter = 2 * time.Second
	// RetryTries limits the attempts of a request whose deadline never ends it. Pauses may end early whenever a new
	// leader is known, so the limit is generous.
	RetryTries = 1000
)
