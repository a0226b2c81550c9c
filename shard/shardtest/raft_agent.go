package shardtest

import (
	"context"
	"net"
	"testing"

	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/shard"
)

// raftRemote is a RaftDatabase that takes the node's side of the agent protocol. Its members need no right to serve.
type raftRemote struct {
	shard.Raft
	shard.Keeper
	shard.Stamper
	Agent
	remote *remote
}

// hasRaft starts a node, and reports whether its agent has the feature "raft".
func hasRaft(t *testing.T, open openAgent) bool {
	l, err := net.Listen("tcp", freeport.Address(t))
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	r, err := openRemote(open, t.TempDir(), l)
	if err != nil {
		t.Fatalf("open: %v", err)
	}
	if err := r.Close(); err != nil {
		t.Fatalf("Close: %v", err)
	}
	return r.Supports(agentwire.FeatureRaft)
}

func raftThroughAgent(open openAgent) func(string, net.Listener) (RaftDatabase, error) {
	return func(dir string, l net.Listener) (RaftDatabase, error) {
		r, err := openRemote(open, dir, l)
		if err != nil {
			return nil, err
		}
		return raftRemote{Raft: agentwire.NewRaftClient(r.rpc), Keeper: r, Stamper: r, Agent: r.agent, remote: r}, nil
	}
}

// Start implements shard.Raft.
func (r raftRemote) Start(ctx context.Context, m shard.RaftMember) error {
	r.remote.mu.Lock()
	r.remote.notifiers[m.Shard] = m.Notify
	r.remote.mu.Unlock()
	return r.Raft.Start(ctx, m)
}

// Close implements RaftDatabase.
func (r raftRemote) Close() error { return r.remote.Close() }
