// Package shardstatus interprets what the copies of a shard have reported. Its texts refer to nodes by ID, such as n3.
package shardstatus

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
)

// CopyState is the condition of one replica.
type CopyState string

// The states of a replica. The leader judges the last three.
const (
	Voting   CopyState = "voting" // a witness that has answered
	NoData   CopyState = "no data"
	Copying  CopyState = "copying"
	Complete CopyState = "complete" // it has all its files, but follows no leader
	Leading  CopyState = "leading"
	Behind   CopyState = "behind"
	Stalled  CopyState = "stalled"
	CaughtUp CopyState = "caught up"
)

// CopyOn returns a node's report on its copy, or nil.
func CopyOn(st *clusterpb.ShardStatus, node uint64) *clusterpb.CopyStatus {
	if i := slices.IndexFunc(st.Copies, func(c *clusterpb.CopyStatus) bool { return c.NodeId == node }); i >= 0 {
		return st.Copies[i]
	}
	return nil
}

// Leader returns the report of the copy that serves clients, or nil.
func Leader(st *clusterpb.ShardStatus) *clusterpb.CopyStatus {
	if c := CopyOn(st, st.Descriptor_.GetShardLeader().GetNodeId()); c.GetServes() {
		return c
	}
	return nil
}

// State returns the condition of a shard: led, following, stopped, opening, handing over, or no leader.
func State(st *clusterpb.ShardStatus) string {
	d, l := st.Descriptor_, st.Descriptor_.GetShardLeader()
	switch c := CopyOn(st, l.GetNodeId()); {
	case c.GetServes():
		return "led"
	case d.GetShard().GetUpstream() != "":
		return "following"
	case desc.IsStopped(d):
		return "stopped"
	case c != nil && d.GetShard().GetUnsettled():
		return "opening"
	case c != nil && l.Closed && !desc.BeginsLineage(d):
		return "handing over"
	}
	return "no leader"
}

// Follower returns what the leader knows about a replica, or nil.
func Follower(st *clusterpb.ShardStatus, r *metapb.Replica) *clusterpb.FollowerStatus {
	for _, f := range Leader(st).GetFollowers() {
		if f.ReplicaId == r.ReplicaId {
			return f
		}
	}
	return nil
}

// StateOf returns the condition of one of the shard's replicas.
func StateOf(st *clusterpb.ShardStatus, r *metapb.Replica) CopyState {
	switch c, f := CopyOn(st, r.NodeId), Follower(st, r); {
	case r.Kind == desc.Witness && c != nil:
		return Voting
	case c.GetPosition() == nil:
		return NoData
	case c == Leader(st):
		return Leading
	case !c.Whole:
		return Copying
	case f == nil:
		return Complete
	case f.Stalled:
		return Stalled
	case f.CaughtUp:
		return CaughtUp
	}
	return Behind
}

// MissingMajority returns a message if too few voters of a shard have answered, or "".
func MissingMajority(st *clusterpb.ShardStatus) string {
	voters, reachable := 0, 0
	for _, r := range st.Descriptor_.GetReplicas() {
		if r.Role == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			continue
		}
		voters++
		if CopyOn(st, r.NodeId) != nil {
			reachable++
		}
	}
	if 2*reachable > voters {
		return ""
	}
	return fmt.Sprintf("no majority: %d of %d copies are reachable", reachable, voters)
}

// WhyNotReady returns why a shard does not serve, or why one of its copies has not caught up. It returns "" if the
// shard serves and all copies have caught up. It ignores observers.
func WhyNotReady(st *clusterpb.ShardStatus) string {
	d, leader, upstream := st.Descriptor_, Leader(st), st.Descriptor_.GetShard().GetUpstream()
	var reasons, silent []string
	switch {
	case d == nil:
		return "no node reports a copy"
	case leader == nil && MissingMajority(st) != "":
		reasons = append(reasons, MissingMajority(st))
	case leader == nil && upstream == "":
		reasons = append(reasons, State(st))
	}
	for _, r := range d.Replicas {
		switch c, state := CopyOn(st, r.NodeId), StateOf(st, r); {
		case r.Kind == desc.Observer, state == Voting, upstream != "" && state == Complete:
		case state == CaughtUp && desc.OutOfSync(d, r):
			reasons = append(reasons, fmt.Sprintf("n%d is not in sync yet", r.NodeId))
		case c == nil:
			silent = append(silent, fmt.Sprint("n", r.NodeId))
		case c == leader && c.Waiting == "", state == CaughtUp:
		case c.Waiting != "":
			reasons = append(reasons, fmt.Sprintf("n%d: %s", r.NodeId, strings.ReplaceAll(c.Waiting, "\n", "; ")))
		case upstream != "":
			reasons = append(reasons, fmt.Sprintf("n%d has not copied %s yet", r.NodeId, upstream))
			reasons = append(reasons, Warnings(c)...) // such as a rejected password
		case Follower(st, r) != nil:
			lag := base.FormatBytes(Follower(st, r).BytesLeft)
			reasons = append(reasons, fmt.Sprintf("n%d lacks %s", r.NodeId, lag))
		case leader != nil:
			reasons = append(reasons, fmt.Sprintf("n%d does not follow the leader yet", r.NodeId))
		}
	}
	if len(silent) > 0 {
		reasons = append(reasons, "no answer from "+strings.Join(silent, ", "))
	}
	return strings.Join(reasons, "; ")
}

// Warnings returns the warnings of a copy, including those about its backups. c may be nil.
func Warnings(c *clusterpb.CopyStatus) []string {
	warnings := slices.Clone(c.GetWarnings())
	for _, p := range c.GetBackupProblems() {
		warnings = append(warnings, p.Cause)
	}
	return warnings
}
