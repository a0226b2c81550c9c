package raftprobe

import "time"

const (
	// tickInterval is the interval of heartbeats. An election starts after electionTicks to twice as many ticks, which
	// leaves room for the round trips of 300 ms that the search draws.
	tickInterval  = 200 * time.Millisecond
	electionTicks = 6
	// maxLag is how long a follower may be silent, or lack a committed entry, and still count as caught up.
	maxLag = time.Second
	// snapshotPatience is how long a leader waits for the answer to a snapshot before it sends another one.
	snapshotPatience = 3 * time.Second
	// leaderWait is how long a member holds a request that it cannot serve. It outlasts a hand-over on a fast network.
	leaderWait = 100 * time.Millisecond
	// queueLength limits the messages that wait for a member or for a peer. Raft repeats those that are dropped.
	queueLength = 1024
	// batchDelay is how long a message waits for others to the same peer. It saves CPU time in the search.
	batchDelay = 100 * time.Microsecond
	// appendBytes limits the entries in one message, and maxInflight the messages that await an answer.
	appendBytes = 1 << 20
	maxInflight = 64
	// maxBatchBytes limits a batch of messages, and so the size of a snapshot.
	maxBatchBytes = 256 << 20
	// retryPause is the pause after a failed connection.
	retryPause = 100 * time.Millisecond
	// pingInterval and pingTimeout detect a dead connection. gRPC allows no shorter interval.
	pingInterval = 10 * time.Second
	pingTimeout  = 3 * time.Second
	// closeTimeout is how long Close waits for running requests, which may never reach a majority.
	closeTimeout = time.Second
	// The database tests its disk every diskInterval, and reports it as hung if a test lasts for diskPatience.
	diskInterval = 2 * time.Second
	diskPatience = 4 * time.Second
)
