package diagnosis

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
)

// The kinds of problems. A new kind also needs a row in docs/reference/problems.md, and a case in
// node/e2e/problems_test.go that follows its advice.
const (
	unchecked         = clusterpb.ProblemKind_PROBLEM_KIND_UNCHECKED
	noQuorum          = clusterpb.ProblemKind_PROBLEM_KIND_NO_QUORUM
	alarm             = clusterpb.ProblemKind_PROBLEM_KIND_ALARM
	nodeUnreachable   = clusterpb.ProblemKind_PROBLEM_KIND_NODE_UNREACHABLE
	nodeNotActive     = clusterpb.ProblemKind_PROBLEM_KIND_NODE_NOT_ACTIVE
	nodeWarning       = clusterpb.ProblemKind_PROBLEM_KIND_NODE_WARNING
	nodeSlow          = clusterpb.ProblemKind_PROBLEM_KIND_NODE_SLOW
	diskFull          = clusterpb.ProblemKind_PROBLEM_KIND_DISK_FULL
	frequentFailovers = clusterpb.ProblemKind_PROBLEM_KIND_FREQUENT_FAILOVERS
	localitiesDiffer  = clusterpb.ProblemKind_PROBLEM_KIND_LOCALITIES_DIFFER
	linkBroken        = clusterpb.ProblemKind_PROBLEM_KIND_LINK_BROKEN
	clockWrong        = clusterpb.ProblemKind_PROBLEM_KIND_CLOCK_WRONG
	revisionAhead     = clusterpb.ProblemKind_PROBLEM_KIND_REVISION_AHEAD
	symptom           = clusterpb.ProblemKind_PROBLEM_KIND_SYMPTOM
	noLeader          = clusterpb.ProblemKind_PROBLEM_KIND_NO_LEADER
	writesBlocked     = clusterpb.ProblemKind_PROBLEM_KIND_WRITES_BLOCKED
	singleCopy        = clusterpb.ProblemKind_PROBLEM_KIND_SINGLE_COPY
	copyOutOfSync     = clusterpb.ProblemKind_PROBLEM_KIND_COPY_OUT_OF_SYNC
	witnessSharesZone = clusterpb.ProblemKind_PROBLEM_KIND_WITNESS_SHARES_ZONE
	copyWarning       = clusterpb.ProblemKind_PROBLEM_KIND_COPY_WARNING
	shardHot          = clusterpb.ProblemKind_PROBLEM_KIND_SHARD_HOT
	databaseDetached  = clusterpb.ProblemKind_PROBLEM_KIND_DATABASE_DETACHED
	databaseUnhealthy = clusterpb.ProblemKind_PROBLEM_KIND_DATABASE_UNHEALTHY
	backupFailed      = clusterpb.ProblemKind_PROBLEM_KIND_BACKUP_FAILED
	backupOverdue     = clusterpb.ProblemKind_PROBLEM_KIND_BACKUP_OVERDUE
	archiveFailing    = clusterpb.ProblemKind_PROBLEM_KIND_ARCHIVE_FAILING
	archiveLagging    = clusterpb.ProblemKind_PROBLEM_KIND_ARCHIVE_LAGGING
	cannotMove        = clusterpb.ProblemKind_PROBLEM_KIND_CANNOT_MOVE
	rolloutFailed     = clusterpb.ProblemKind_PROBLEM_KIND_ROLLOUT_FAILED
	settingsDiffer    = clusterpb.ProblemKind_PROBLEM_KIND_SETTINGS_DIFFER
	drillFailed       = clusterpb.ProblemKind_PROBLEM_KIND_DRILL_FAILED

	copiesMissing      = clusterpb.ProblemKind_PROBLEM_KIND_COPIES_MISSING
	promiseBroken      = clusterpb.ProblemKind_PROBLEM_KIND_PROMISE_BROKEN
	constraintViolated = clusterpb.ProblemKind_PROBLEM_KIND_CONSTRAINT_VIOLATED
)

// Kinds returns all kinds of problems.
func Kinds() (all []clusterpb.ProblemKind) {
	for _, number := range slices.Sorted(maps.Keys(clusterpb.ProblemKind_name))[1:] { // 0 is unspecified
		all = append(all, clusterpb.ProblemKind(number))
	}
	return all
}

// KindName returns the name of a kind in the output of commands, in the console and in metrics, such as no_quorum.
func KindName(kind clusterpb.ProblemKind) string { return enumName("PROBLEM_KIND_", kind) }

func enumName(prefix string, value fmt.Stringer) string {
	return strings.ToLower(strings.TrimPrefix(value.String(), prefix))
}
