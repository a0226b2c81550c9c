package postgres

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/shard"
)

// leaderLink is a standby's view of the server that it follows. Only the standby's task uses it.
type leaderLink struct {
	session session
	source  source // the leader's server, as of the last step in which the copy did not stream

	local *instance
	copy  shard.Copy
}

// newLeaderLink returns the leader of c. It does not connect yet.
func newLeaderLink(in *instance, c shard.Copy) *leaderLink {
	open := func(ctx context.Context) (*pgx.Conn, error) { return in.dialer.connectPeer(ctx, c.Leader.Endpoint) }
	return &leaderLink{session: session{open: open}, local: in, copy: c}
}
