package node

import "time"

// Limits, sizes and intervals, each with its reason.
const (
	// symptomDelay is how long a range may lack a leader, or a link may be down, before the node's status reports it.
	// Elections and reconnections end well within that time.
	symptomDelay = 10 * time.Second
	// plannerPassesBytes limits the files with the planner's inputs. One record may take a quarter of this size, which
	// is enough for the largest input that a scheduler records.
	plannerPassesBytes = 32 << 20
	// revokeTokensTimeout limits the revocation of all login tokens. If a node is down, the revocation has to wait
	// until the cluster suspects that node.
	revokeTokensTimeout = time.Minute
	// stopTimeout limits each phase of a graceful stop. Remaining work is then aborted, which is safe.
	stopTimeout = 10 * time.Second
	// MinWatchProgressInterval is the minimum of Config.WatchProgressInterval, as in etcd.
	MinWatchProgressInterval = 100 * time.Millisecond
	// socketPathBytes is the longest path of a Unix socket on all supported systems.
	socketPathBytes = 103
	// quotaMin is the minimum quota of a store. Even after all keys are deleted, a store keeps some 50 MB: up to four
	// WAL files of 8 MiB, and LogKeepBytes of Raft log. With a lower quota, deletions might never clear the alarm.
	quotaMin = 64 << 20
	// lookupInterval is the time between two look-ups of each member's host name. It is long, because every node looks
	// up every name, and each new connection does so too.
	lookupInterval = time.Minute
	// checkFilesInterval is the time between two checks that the store's files exist. A check costs one system call per
	// SSTable.
	checkFilesInterval = 5 * time.Second // varies in [time.Second, 5 * time.Second]
	// foundersTimeout is how long the creation of a dataless group waits for the other first nodes of the cluster. They
	// were all running a moment ago, and usually join within two seconds.
	foundersTimeout = 15 * time.Second
	// prepareOwnersTimeout limits one attempt to create the node's dataless groups. The next attempt resumes the work.
	prepareOwnersTimeout = time.Minute
	// indexPage is the number of descriptors that one read of an index returns, which is about 50 KB.
	indexPage int64 = 256 // varies in [4, 256]
	// blockCacheFraction is the divisor for the largest share of a node's memory that the block cache and the memtables
	// take. They have their full size from 512 MiB on.
	blockCacheFraction = 8
	// successorPoll is how often a scheduled transfer checks whether its successor could take over.
	successorPoll = 10 * time.Second
)
