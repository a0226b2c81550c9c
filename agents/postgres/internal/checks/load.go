package checks

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
)

// loadMeter counts the requests of a server's clients. Only the task of the copy uses it.
//
// The server's statistics include the transactions of the agents, so they count only in an interval in which a client
// has left a trace.
type loadMeter struct {
	transactions uint64
	traces       string // changes with any write, and any statement of an open session
	sessions     uint64 // in the database that the agents use
	others       uint64 // the sessions in all other databases
}

// countRequests returns the clients' transactions since the previous call. If all sessions were idle, it returns 1.
// That keeps the shard in use, so that its node keeps the short lease with which a failover is quickest. If
// ownSessions is set, new sessions are no trace, because they may be those of the databaseChecker.
func (m *loadMeter) countRequests(ctx context.Context, conn *pgx.Conn, ownSessions bool) (uint64, error) {
	var now loadMeter
	var connected bool
	if err := conn.QueryRow(ctx, `
		select transactions, sessions, all_sessions - sessions, concat(changes, ' ', latest), clients > 0
		from (select sum(xact_commit + xact_rollback)::int8 transactions,
		             sum(sessions) filter (where datname = current_database())::int8 sessions,
		             sum(sessions)::int8 all_sessions, sum(tup_inserted + tup_updated + tup_deleted) changes
		      from pg_stat_database) d,
		     (select count(*) clients, max(state_change) latest from pg_stat_get_activity(null)
		      where backend_type = 'client backend' and application_name <> $1) a`,
		session.ApplicationName,
	).Scan(&now.transactions, &now.sessions, &now.others, &now.traces, &connected); err != nil {
		return 0, err
	}
	before := *m
	*m = now
	var requests uint64
	hasSessions := now.others != before.others || now.sessions > before.sessions+maxOwnLogins
	hasTraces := now.traces != before.traces || hasSessions && !ownSessions
	if before.traces != "" && hasTraces {
		requests = now.transactions - min(before.transactions, now.transactions) // the statistics may have been reset
	}
	if connected {
		return max(requests, 1), nil
	}
	return requests, nil
}
