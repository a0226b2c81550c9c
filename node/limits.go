package node

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// passesBytes limits the files with the planner's inputs. A quarter of it holds the largest input that a scheduler
	// keeps.
	passesBytes = 32 << 20
	// endTokensTimeout limits the revocation of all login tokens. The revocation waits for each node that is down until
	// that node counts as suspect.
	endTokensTimeout = time.Minute
	// stopTimeout limits a graceful stop. Remaining work is then aborted, which is safe.
	stopTimeout = 10 * time.Second
	// WatchProgressLeast is the minimum of Config.WatchProgressInterval, as in etcd.
	WatchProgressLeast = 100 * time.Millisecond
	// socketPathBytes is the longest path of a Unix socket on all supported systems.
	socketPathBytes = 103
	// quotaMin is the minimum quota of a store. An empty store that was in use has up to four WAL files of 8 MiB and
	// LogKeepBytes of a range: some 50 MB that no deletion releases.
	quotaMin = 64 << 20
	// checkFilesInterval is the time between two checks that the store's files exist. A check costs one system call per
	// SSTable.
	checkFilesInterval = 5 * time.Second
)
