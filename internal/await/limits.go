package await

import "time"

// retryPause is the delay after a poll that has failed, and maxFailedPolls the number of consecutive failures at which
// a wait stops. Together they outlast the restart of a node.
const (
	retryPause     = 500 * time.Millisecond
	maxFailedPolls = 60
)

const (
	// shardInterval is the interval at which a wait asks whether shards serve. It is short compared with the promotion
	// of a database server.
	shardInterval = 50 * time.Millisecond
	// promiseInterval is the interval at which a wait asks for the promises. Each request reaches all nodes.
	promiseInterval = 500 * time.Millisecond
	// excusePeriod is how long the fault of a copy can take to break a promise. The scheduler gets a report within two
	// seconds, and then excuses the fault for eight.
	excusePeriod = 10 * time.Second
	// backupInterval is the interval at which a wait asks for the progress of a backup, which takes seconds at least.
	backupInterval = 500 * time.Millisecond
	// maxBackupRequestPause limits the time between two requests for the same backup while the status of its shard does
	// not change. The pause is long because each request enters the audit log.
	maxBackupRequestPause = 10 * time.Minute
	// requestTimeout limits a request that may have to read a repository.
	requestTimeout = 30 * time.Second
)

// ReportInterval is the minimum time between two reports of why a wait for shards continues.
const ReportInterval = 2 * time.Second
