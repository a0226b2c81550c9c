package shardkv

import "time"

const (
	logKeep = 1000      // committed records kept for followers that were away; others get a snapshot
	logMax  = 1_000_000 // committed records kept while a follower catches up
	// size at which a message is sent; small, so that a copy does not delay writes
	batchBytes    = 256 << 10
	maxTxnBytes   = 1 << 20                // keeps messages below gRPC's limit
	windowBytes   = 4 << 20                // a fixed window saves the pings with which gRPC estimates one
	streamWorkers = 64                     // reused goroutines save growing a stack for each request
	minFreeBytes  = 64 << 20               // a fuller disk takes no new copies
	maxSamples    = 4096                   // request durations kept between two calls of Latency
	maxHold       = 100 * time.Millisecond // a request waits this long for a leader: longer than a hand-over
	maxLag        = time.Second            // a follower that takes longer to acknowledge has fallen behind
	// After a failed connection; short, because a restarted process soon leads again.
	retryPause   = 100 * time.Millisecond
	maxCopyPause = 3 * time.Second  // between failed snapshots; after 4 s, Cairn forgets a refusal
	pingInterval = 10 * time.Second // detects dead connections; gRPC's minimum
	pingTimeout  = 3 * time.Second  // also limits TCP's retransmissions, whose backoff would outlast a partition
	closeTimeout = time.Second      // for running requests, which may never get a majority
)
