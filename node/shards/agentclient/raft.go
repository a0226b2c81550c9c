package agentclient

import (
	"github.com/cairndb/cairn/internal/agentwire"
	"github.com/cairndb/cairn/shard"
)

// Raft returns the agent's database if that elects its own leaders. It returns nil otherwise, and while the agent is
// not attached.
func (a *Client) Raft() shard.Raft {
	if !a.Supports(agentwire.FeatureRaft) {
		return nil
	}
	return agentwire.NewRaftClient(a.client)
}
