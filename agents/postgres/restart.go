package postgres

import (
	"context"
	"strconv"

	"github.com/jackc/pgx/v5"
)

// restartFacts decide when a standby applies the parameters that need a restart.
type restartFacts struct {
	useful       bool // a restart would change something now
	justAdopted  bool // the shard has not handed over since its adoption
	shardPaused  bool
	replayPaused bool
}

// when completes the warning "applied when the server restarts".
func (f restartFacts) when() string {
	switch {
	case f.shardPaused:
		return "after cairn shard resume"
	case f.justAdopted:
		return "after the first hand-over: cairn shard transfer SHARD --to NODE"
	case f.replayPaused:
		return "after you have resumed its replay"
	case !f.useful:
		return "after the primary has the lower value: " +
			"set it on all nodes, and run cairn shard transfer SHARD --to NODE"
	}
	return "as soon as all other standbys stream"
}

// restartWouldApply reports whether a restart would change a parameter of a standby. A limit that standbyOptions has
// raised comes down only when the control file shows that the primary has lowered it.
func restartWouldApply(ctx context.Context, s server, conn *pgx.Conn) (bool, error) {
	var pending bool
	var raised map[string]string
	err := conn.QueryRow(ctx, `
		select exists (select from pg_settings s where `+sqlStandbyNeedsRestart+`),
		       (select jsonb_object_agg(name, setting) from pg_settings
		        where source = 'command line' and `+sqlPrimaryNeedsRestart+`)`).Scan(&pending, &raised)
	if err != nil || pending || len(raised) == 0 {
		return pending, err
	}
	control, err := s.controlData(ctx)
	if err != nil {
		return false, err
	}
	for _, limit := range standbyLimits {
		running, _ := strconv.Atoi(raised[limit.name]) // 0 if the limit is not raised
		if needed, err := strconv.Atoi(control[limit.control]); err == nil && needed < running {
			return true, nil
		}
	}
	return false, nil
}
