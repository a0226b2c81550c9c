package console

import "time"

// The intervals grow with the cluster, so that the console's share of a core and of the network stays about the same at
// every size.
const (
	// sampleInterval is the time between two samples while a page is open, plus samplePerRange for each range. Sampling
	// a range takes about 3 µs.
	sampleInterval = time.Second
	samplePerRange = 50 * time.Microsecond
	// idleInterval and idlePerRange apply instead while no page is open. They are the resolution of the history for
	// that time.
	idleInterval = 10 * time.Second
	idlePerRange = 4 * time.Millisecond
	// linger is how long the console counts as open after its last stream has ended, so that reloading a page discards
	// nothing.
	linger = time.Minute

	// surveyInterval is the least time between two surveys, plus surveyPerNode and surveyPerRange. A survey asks every
	// node for its status.
	surveyInterval = 2 * time.Second
	surveyPerNode  = 20 * time.Millisecond
	surveyPerRange = 500 * time.Microsecond
	// calmSurveyFactor multiplies the time between two surveys while the view does not change.
	calmSurveyFactor = 5

	// measureInterval is the least time between two updates of measurements, such as request rates, which differ in
	// every sample. The interval grows by measurePerNode and measurePerRange, so that the measurements of nodes and
	// those of ranges each take at most 5 MB of the history.
	measureInterval = 5 * time.Second
	measurePerNode  = 100 * time.Millisecond
	measurePerRange = 30 * time.Millisecond
)

const (
	// maxSurveyedRanges is the number of ranges above which a survey does not ask about each replica.
	maxSurveyedRanges = 20_000
	// maxProblems limits the problems in the view, because one fault may cause a problem on every node. The others are
	// only counted.
	maxProblems = 100
	// maxEvents limits the events that one survey adds to the history. The others are only counted.
	maxEvents = 200
	// maxStories limits the stories in the view that have ended, and maxSteps the steps of each. A story is sent again
	// whenever it changes.
	maxStories = 100
	maxSteps   = 40
	// maxPeerLists is the number of nodes above which the view lists only each node's unreachable peers, and no longer
	// the reachable ones.
	maxPeerLists = 48
	// maxEndedOperations limits the ended operations in the view.
	maxEndedOperations = 30
	// maxKeyBytes limits the start key of a range in the view, and the description of a shard's keys. Both only help
	// the user to recognize the range.
	maxKeyBytes = 64

	// historySpan is how far the history reaches back, unless its frames exceed historyBytes. A view of 100,000 shards
	// has 9 MB.
	historySpan  = time.Hour
	historyBytes = 24 << 20
	// historyFileBytes limits the files of the history. A frame may take a quarter of it.
	historyFileBytes = 48 << 20
	// wholeInterval is the time between two frames with all entries. A restart must start reading at such a frame, so
	// it reads this much further back than historySpan.
	wholeInterval = 30 * time.Minute

	// keepAlive is the longest silence of a stream. A page considers its connection lost after three times as long.
	keepAlive = 5 * time.Second
	// writeTimeout ends the stream of a browser that does not read.
	writeTimeout = time.Minute
)

// maxPromises limits the promises in a view, so that they do not crowd out the rest of the overview. Those that are not
// kept come first.
const maxPromises = 20
