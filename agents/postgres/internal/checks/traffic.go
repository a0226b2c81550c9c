package checks

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// recordTraffic adds the transactions of a primary's clients to the machine's traffic. The module counts them, because
// pg_stat_database includes the queries of all agents, which outnumber those of a quiet application. So a server
// without the module is not measured.
func (w *Watcher) recordTraffic(ctx context.Context, conn *pgx.Conn) error {
	var counters *string
	var t shard.Traffic
	var isPrimary bool
	err := conn.QueryRow(ctx, `
		select current_setting('cairn.traffic', true), not pg_is_in_recovery(), count(*)
		from pg_stat_get_activity(null)
		where backend_type = 'client backend' and state = 'active' and not starts_with(application_name, $1)`,
		session.ApplicationName).Scan(&counters, &isPrimary, &t.InFlight)
	if err != nil || counters == nil {
		return err
	}
	if _, err := fmt.Sscan(*counters, &t.Requests, &t.Errors, &t.Micros); err != nil {
		return fmt.Errorf("read cairn.traffic: %w", err)
	}
	w.local.Machine().Traffic.Record(w.local.ID(), t, isPrimary)
	return nil
}
