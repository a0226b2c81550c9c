package main

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// roleInterval is how often a sidecar asks its agent for the role. It adds to the pause of a switchover.
	roleInterval = 100 * time.Millisecond
	// refreshInterval is how often a program reads Kubernetes' objects again, if nothing tells it of a change.
	refreshInterval = 2 * time.Second
	// requestTimeout limits a request to the API server. A primary must soon try again after a request that hangs.
	requestTimeout = 5 * time.Second
	// requestRate limits the requests per second. The manager reads about ten objects in each step, and the Service of
	// the primary must not queue behind them.
	requestRate = 100
	// probeTimeout limits the checks of one readiness probe. The chart gives the probe one more second.
	probeTimeout = 4 * time.Second
	// stepTimeout limits one step of a sidecar's loop. Calls that wait for a dead node take several seconds each.
	stepTimeout = time.Minute
	// warnAfter is how long a task must fail before cairn status shows that. It outlasts a failover, and a conflict
	// between two writers.
	warnAfter = 15 * time.Second
	// maxCauseLength limits the characters of such an error, so that those of all tasks fit into the node's status.
	maxCauseLength = 2000
	// repairInterval is how often a sidecar copies the release's objects. It creates one again that has been missing
	// for repairAfter, which is time enough for helm uninstall to delete the StatefulSet too. It uses no copy that was
	// older than maxCopyAge at the deletion, because the object may have changed while the sidecar was cut off.
	repairInterval = 5 * time.Second
	repairAfter    = 10 * time.Second
	maxCopyAge     = 30 * time.Second
	// joinTime is the lifetime of a join token, and the time after which a pod that could not join starts again.
	joinTime = 2 * time.Minute
	// unknownStoreWait is how long a pod waits for a token if its store may belong to a member, who would need none.
	unknownStoreWait = 20 * time.Second
	// restartWait is how long a stopped node waits for the deletion of its pod. After that it serves again, because the
	// API server may stay down.
	restartWait = time.Minute
	// clientLifetime is that of a client's certificate. The manager renews it after half of that, which leaves the
	// client months to load the new one.
	clientLifetime = 365 * 24 * time.Hour
	// The declaration has failed after declareAttempts attempts. With the pause between them, they outlast a failover.
	declareAttempts = 5
	declarePause    = 5 * time.Second
)
