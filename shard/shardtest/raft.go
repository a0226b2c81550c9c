package shardtest

import (
	"context"
	"net"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/shard"
)

// RaftDatabase is one node of a database that runs Raft itself. Put and Get must run the same code as a client's
// request to this node. They must return when ctx ends, and may be called concurrently.
type RaftDatabase interface {
	shard.Raft
	// Put returns nil if the write is acknowledged. It may fail on a member that does not lead.
	Put(ctx context.Context, id shard.ID, key, value string) error
	// Get is a linearizable read. It returns "" for a key that does not exist, and may fail on a member that does not
	// lead.
	Get(ctx context.Context, id shard.ID, key string) (string, error)
	// Close stops the node and closes its connections, so that its directory can be opened again.
	Close() error
}

// RunRaft runs each check of shard.Raft as a subtest. open starts a node that keeps its data in dir, and accepts the
// connections of other nodes from l. A database that listens itself closes l, and uses its address. A node may get
// another address when it is opened again.
//
// The checks mostly wait for elections, so eight of them run at a time, each with four nodes. So open must be safe for
// concurrent use.
func RunRaft(t *testing.T, open func(dir string, l net.Listener) (RaftDatabase, error)) {
	run := func(check raftCheck) (passed bool) {
		return t.Run(check.name, func(t *testing.T) { check.run(newCluster(t, open)) })
	}
	if !run(raftChecks[0]) {
		return // the other checks need a running cluster, and each would wait for one
	}
	var checks errgroup.Group
	checks.SetLimit(concurrentRaftChecks)
	for _, check := range raftChecks[1:] {
		checks.Go(func() error {
			run(check)
			return nil
		})
	}
	_ = checks.Wait() // t has the failures
}

type raftCheck struct {
	name string
	run  func(*cluster)
}

var raftChecks = []raftCheck{
	{"FoundersElectLeader", foundersElectLeader},
	{"StartSurvivesCrash", startSurvivesCrash},
	{"RepeatedStartIgnoresMode", repeatedStartIgnoresMode},
	{"StartRefusesSecondMember", startRefusesSecondMember},
	{"MembersRestartWithoutStart", membersRestartWithoutStart},
	{"DeleteForgetsMember", deleteForgetsMember},
	{"ShardsAreIndependent", shardsAreIndependent},
	{"SetAsideKeepsData", setAsideKeepsData},
	{"RolledBackMemberStops", rolledBackMemberStops},

	{"LeaderMoves", leaderMoves},
	{"TransferReachesEachVoter", transferReachesEachVoter},
	{"LearnerDoesNotVote", learnerDoesNotVote},
	{"ChangesCanBeRepeated", changesCanBeRepeated},
	{"ChangesFailOnFollower", changesFailOnFollower},
	{"AddLearnerWaitsForCommit", addLearnerWaitsForCommit},
	{"PromoteWaitsForCommit", promoteWaitsForCommit},
	{"RemoveWaitsForCommit", removeWaitsForCommit},
	{"RemoveOfAbsentMemberNeedsQuorum", removeOfAbsentMemberNeedsQuorum},

	{"CaughtUpFollowsMember", caughtUpFollowsMember},
	{"LearnerCatchesUpUnderLoad", learnerCatchesUpUnderLoad},
	{"StatusRanksLogs", statusRanksLogs},
	{"ChangesAreNotified", changesAreNotified},

	{"MemberChangesAddress", memberChangesAddress},
	{"AllMembersChangeAddresses", allMembersChangeAddresses},
	{"MessagesForEarlierMemberAreIgnored", messagesForEarlierMemberAreIgnored},
	{"MessagesOfDroppedGroupAreIgnored", messagesOfDroppedGroupAreIgnored},

	{"RecoverKeepsLog", recoverKeepsLog},
	{"RecoverRunsOnce", recoverRunsOnce},
	{"RecoverPromotesLearner", recoverPromotesLearner},
	{"RecoverWorksWithoutLog", recoverWorksWithoutLog},
	{"FormerClusterIsIgnored", formerClusterIsIgnored},
}

// rule is the part of the contract that a failure cites. The numbers are those in the comment of shard.Raft.
type rule string

const (
	ruleContext rule = "Cairn cancels calls and repeats them, so return when the context ends."
	ruleServe   rule = "A cluster in which a majority of the voters runs must elect a leader, report it in Status, " +
		"and serve. If the terms are high, the election time-out may be too short for this machine."
	ruleKeepWrites rule = "A change of the members or of the leader must keep all acknowledged writes. " +
		"Let a new leader apply its log before it serves a read."

	ruleStart rule = "Start creates the member, and waits for neither a leader nor the data. " +
		"Return as soon as Status reports the member."
	ruleBootstrap rule = "With the mode Bootstrap, start the log with the configuration RaftMember.Voters."
	ruleJoin      rule = "With the mode Join, create neither a log nor a configuration. Wait for a leader to send both."
	ruleRecover   rule = "With the mode Recover, keep the whole log, store the new Identity, and replace the " +
		"configuration by RaftMember.Voters. If the node has no log, bootstrap."
	ruleRepeatedStart rule = "If the node has the member already, Start must succeed and ignore the mode. " +
		"Compare the Identity before you look at RaftMember.Mode."
	ruleOneMember rule = "Start must fail if the node has another member of the shard, unless the mode is Recover. " +
		"Compare the whole Identity, and leave the existing member as it is."
	ruleRestart rule = "Rule 1: store the Identity and the first configuration before Start returns. " +
		"After a restart, run all members even if Start is not called."
	ruleDelete rule = "Delete must stop the member, and delete its data and its Identity. " +
		"It must succeed if the node has no such member."
	ruleShards rule = "Keep the members of different shards apart, even if they have the same Cluster and Member."
	ruleKeeper rule = "SetAside must stop the member, and move its data and its Identity to a place that only " +
		"DeleteKept changes. ListKept must report the shard, the size, the location and the time."
	ruleStamp rule = "AdvanceStamps must return a new, durable stamp for a member after Start, and after its log has " +
		"changed. Start must accept that stamp."
	ruleAwaitStart rule = "After a restart, a member with stamps must neither take part nor get a stamp until Start " +
		"is called. It takes part without Start only after shard.StartPatience."
	ruleRolledBack rule = "If the member's stamp does not include RaftMember.Stamp, stop the member, keep its log, " +
		"and report RaftStatus.RolledBack, also after a restart."

	ruleIdentity rule = "Rule 2: ignore each message that is meant for another Identity. " +
		"Send the receiver's Shard, Cluster and Member with each connection or message, and compare all three."
	rulePeers rule = "Each Start must adopt RaftMember.Peers. Dial those endpoints instead of the addresses in the " +
		"log, and keep the last known address of a member that Peers lacks."

	ruleChange rule = "The leader must carry out AddLearner, Promote and Remove, and report its latest " +
		"configuration in RaftStatus.Members, including itself."
	ruleLearner rule = "A learner receives the log, but counts toward no quorum. Add it as a non-voter."
	ruleCommit  rule = "Rule 3: return from AddLearner, Promote and Remove only when the change has committed. " +
		"The latest configuration need not be committed, so do not answer from it."
	ruleBarrier rule = "Rule 3: Cairn deletes a member's data once Remove has succeeded. So even for a member that " +
		"the configuration lacks, commit an entry or confirm the leadership with a quorum."
	ruleOnlyLeader rule = "Rule 3: AddLearner, Promote and Remove must fail on a member that does not lead. " +
		"Do not forward them, and do not ignore the library's error."
	ruleRepeatedChange rule = "Rule 3: Cairn repeats calls, so succeed if a committed configuration has the change."
	ruleTransfer       rule = "Transfer must pass the leadership to the voter that it names."

	ruleStatus rule = "Status must describe each requested member once, with the Identity of its Start, and leave " +
		"out the shards of which the node has no member. Report a member that does not run with a condition."
	ruleTerm rule = "RaftStatus.Leader and Term must describe the same moment, and Term must stay below 2^40. " +
		"Read both under one lock, or read the term again after the leader. A candidate knows no leader."
	ruleLog rule = "RaftStatus.LastIndex and LastTerm must describe the last entry of the log, even without a " +
		"quorum, because a recovery chooses by them. Do not report the commit index or the applied index."
	ruleBytes    rule = "RaftStatus.Bytes must be the size of the member's data."
	ruleCaughtUp rule = "Report CaughtUp only while a member answers the leader, and acknowledges entries as fast as " +
		"they come. Do not require the end of the log."
	ruleNotify rule = "Rule 4: call the RaftMember.Notify of the latest Start whenever the term, the leader, the " +
		"members or their CaughtUp change. Call it after Status shows the change."
)
