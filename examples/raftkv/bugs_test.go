package raftkv

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// bug is a mistake that the author of an adapter could make, and the check of shardtest that must find it.
type bug struct {
	name string
	// In the file, the only occurrence of old is replaced by new. There, the word BUG is true if this bug is active.
	file, old, new string
	check, want    string // want is a part of the check's message
}

var bugs = []bug{
	{
		name:  "AddLearner adds a voter",
		file:  "adapter/adapter.go",
		old:   "return r.AddNonvoter(",
		new:   "if BUG { return r.AddVoter(peer, address, 0, 0) }; return r.AddNonvoter(",
		check: "LearnerDoesNotVote",
		want:  "as a voter after AddLearner",
	},
	{
		name: "Promote answers from the latest configuration",
		file: "adapter/adapter.go",
		old:  "return r.AddVoter(peer, address, 0 /* prevIndex */",
		new: `if f := r.GetConfiguration(); BUG && slices.ContainsFunc(f.Configuration().Servers,
			func(s raft.Server) bool { return s.ID == peer && s.Suffrage == raft.Voter }) { return f }
			return r.AddVoter(peer, address, 0`,
		check: "PromoteWaitsForCommit",
		want:  "only when the change has committed",
	},
	{
		name: "Remove succeeds at once for a member that is not listed",
		file: "adapter/adapter.go",
		old:  "return r.RemoveServer(",
		new: `if f := r.GetConfiguration(); BUG && !slices.ContainsFunc(f.Configuration().Servers,
			func(s raft.Server) bool { return s.ID == peer }) { return f }
			return r.RemoveServer(`,
		check: "RemoveOfAbsentMemberNeedsQuorum",
		want:  "commit an entry or confirm the leadership",
	},
	{
		name:  "a follower ignores a change",
		file:  "adapter/adapter.go",
		old:   "case err := <-done:",
		new:   "case err := <-done: if BUG && err == raft.ErrNotLeader { return nil }",
		check: "ChangesFailOnFollower",
		want:  "must fail on a member that does not lead",
	},
	{
		name:  "a repeated Start recovers again",
		file:  "adapter/adapter.go",
		old:   "m.Name != name && spec.Mode == shard.Recover",
		new:   "(BUG || m.Name != name) && spec.Mode == shard.Recover",
		check: "RecoverRunsOnce",
		want:  "Start must succeed and ignore the mode",
	},
	{
		name:  "Start takes another member for its own",
		file:  "adapter/adapter.go",
		old:   "case m.Name != name:",
		new:   "case m.Name != name && !BUG:",
		check: "StartRefusesSecondMember",
		want:  "Start must fail if the node has another member",
	},
	{
		name:  "Start ignores new addresses",
		file:  "adapter/adapter.go",
		old:   "transport.SetEndpoint(p.Member, p.Endpoint)",
		new:   "if !BUG { transport.SetEndpoint(p.Member, p.Endpoint) }",
		check: "AllMembersChangeAddresses",
		want:  "Each Start must adopt RaftMember.Peers",
	},
	{
		name:  "Status reports the applied index",
		file:  "adapter/adapter.go",
		old:   "if m.State() == raft.Shutdown {",
		new:   "if BUG { st.LastIndex = m.AppliedIndex() }; if m.State() == raft.Shutdown {",
		check: "StatusRanksLogs",
		want:  "must describe the last entry of the log",
	},
	{
		name:  "a silent follower stays caught up",
		file:  "multiraft/transport.go",
		old:   "var term uint64",
		new:   "if BUG && err != nil { return err }; var term uint64",
		check: "CaughtUpFollowsMember",
		want:  "as behind although it is stopped",
	},
	{
		name:  "a change of CaughtUp is not notified",
		file:  "multiraft/transport.go",
		old:   "old != term {",
		new:   "old != term && !BUG {",
		check: "ChangesAreNotified",
		want:  "has not called Notify",
	},
	{
		name:  "a connection reaches any member of its cluster",
		file:  "multiraft/transport.go",
		old:   "m := h.Member(name.Shard)",
		new:   "m := h.Member(name.Shard); if BUG && m != nil { name.Member = m.Name.Member }",
		check: "MessagesForEarlierMemberAreIgnored",
		want:  "Rule 2",
	},
	{
		name:  "a connection reaches a member of another cluster",
		file:  "multiraft/transport.go",
		old:   "if err != nil || m == nil ||",
		new:   "if BUG && m != nil { name.Cluster = m.Name.Cluster }; if err != nil || m == nil ||",
		check: "MessagesOfDroppedGroupAreIgnored",
		want:  "Rule 2",
	},
	{
		name:  "Recover starts with an empty log",
		file:  "multiraft/member.go",
		old:   "keepsLog := ",
		new:   "keepsLog := !BUG && ",
		check: "RecoverKeepsLog",
		want:  `after Recover: got "", want "a"`,
	},
	{
		name:  "Delete leaves the files",
		file:  "multiraft/host.go",
		old:   "// The log goes first",
		new:   "if BUG { h.mu.Lock(); defer h.mu.Unlock(); delete(h.members, shard); return nil } //",
		check: "DeleteForgetsMember",
		want:  "after Delete and a restart",
	},
}

// bugVariable names the environment variable that activates one of the bugs.
const bugVariable = "RAFTKV_BUG"

// TestContractFindsPlantedBugs runs only in make soak, so this test notices earlier that the code has changed.
func TestBugsCanBePlanted(t *testing.T) { plantBugs(t) }

// plantBugs returns the sources that differ from the real ones, by path.
func plantBugs(t *testing.T) map[string]string {
	sources := map[string]string{}
	for _, b := range bugs {
		if sources[b.file] == "" {
			source, err := os.ReadFile(b.file)
			if err != nil {
				t.Fatal(err)
			}
			sources[b.file] = string(source)
		}
		if n := strings.Count(sources[b.file], b.old); n != 1 {
			t.Fatalf("bug %q: %s contains %q %d times, want once: update the bug", b.name, b.file, b.old, n)
		}
		planted := strings.ReplaceAll(b.new, "BUG", fmt.Sprintf("(activeBug == %q)", b.name))
		sources[b.file] = strings.Replace(sources[b.file], b.old, planted, 1)
	}
	for _, pkg := range []string{"adapter", "multiraft"} {
		sources[pkg+"/bug.go"] = fmt.Sprintf(`package %s; import "os"; var activeBug = os.Getenv(%q)`, pkg, bugVariable)
	}
	return sources
}
