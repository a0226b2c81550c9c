package adapter

import (
	"context"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/cairndb/cairn/examples/raftkv/multiraft"
	"github.com/cairndb/cairn/shard"
)

type emptyFSM struct{ raft.MockFSM }

func (*emptyFSM) Bytes() int64 { return 0 }

// startMember runs a member of shard 0 on a new host. It campaigns without asking the others first.
func startMember(t *testing.T, spec shard.RaftMember) *multiraft.Host {
	config := raft.DefaultConfig()
	config.PreVoteDisabled, config.Logger = true, hclog.NewNullLogger()
	host, err := multiraft.Open(t.TempDir(), *config, func() multiraft.FSM { return new(emptyFSM) })
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = host.Close() })
	spec.Notify = func() {}
	if err := (&Adapter{Host: host}).Start(t.Context(), spec); err != nil {
		t.Fatal(err)
	}
	return host
}

// A candidate that gets a transfer and then a heartbeat remembers that leader in its next term. If it reported the
// pair, Cairn could publish the wrong leader for that term, and keep it until the next election.
func TestCandidateReportsNoLeader(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	await := func(event string, hasHappened func() bool) {
		for !hasHappened() {
			select {
			case <-time.After(10 * time.Millisecond):
			case <-ctx.Done():
				t.Fatalf("timed out waiting for %s", event)
			}
		}
	}
	const unreachable = "127.0.0.1:1"
	host := startMember(t, shard.RaftMember{
		Identity: shard.Identity{Member: 1},
		Mode:     shard.Bootstrap,
		Voters:   []shard.Peer{{Member: 1, Endpoint: unreachable}, {Member: 2, Endpoint: unreachable}},
	})
	server := httptest.NewServer(host)
	defer server.Close()
	candidate := host.Member(0)
	id, address := candidate.Name.Peer(1, server.Listener.Addr().String())
	leader := startMember(t, shard.RaftMember{Identity: shard.Identity{Member: 2}}).Member(0).Transport
	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte("2"), Addr: []byte(unreachable)}

	var term uint64
	await("a candidate that has accepted a heartbeat", func() bool {
		term = candidate.CurrentTerm()
		var resp raft.AppendEntriesResponse
		// The next attempt follows after an error.
		_ = leader.TimeoutNow(id, address, &raft.TimeoutNowRequest{RPCHeader: header}, &raft.TimeoutNowResponse{})
		_ = leader.AppendEntries(id, address, &raft.AppendEntriesRequest{RPCHeader: header, Term: term}, &resp)
		return resp.Success && candidate.State() == raft.Candidate
	})
	await("the next term", func() bool { return candidate.CurrentTerm() > term })
	if st := status(candidate); st.Leader != 0 {
		t.Errorf("got the leader %d for term %d, want none: that member has led term %d", st.Leader, st.Term, term)
	}
}
