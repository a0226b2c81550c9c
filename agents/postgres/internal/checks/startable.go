package checks

import (
	"cmp"
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/conf"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// FileChecker finds out whether a running server would start again with its present files, and could then lead. The
// zero value is ready for use.
type FileChecker struct {
	parsed, rejection string // the conf.FileSettings.Errors at the last call of ParseSettings, and that call's result
	libDir            string
}

// Check returns the first reason why the server could not start or lead, or "". members may be nil.
func (c *FileChecker) Check(
	ctx context.Context, in *local.Instance, conn *pgx.Conn, members []shard.Member,
) (string, error) {
	f, err := session.ReadFileSettings(ctx, conn)
	if err != nil {
		return "", err
	}
	if f.OverriddenDelay && !in.State().Delayed {
		in.Warnings().Setf(local.TopicDelay,
			"recovery_min_apply_delay has no effect, because every copy must be able to take over: "+
				"remove it, and set replay_delay for the agent of an observer")
	} else {
		in.Warnings().Clear(local.TopicDelay)
	}
	if f.Errors != c.parsed {
		c.rejection, err = in.ParseSettings(ctx, conn)
		if err != nil {
			return "", err
		}
		c.parsed = f.Errors
	}
	if c.libDir == "" {
		err := conn.QueryRow(ctx, "select setting from pg_config where name = 'PKGLIBDIR'").Scan(&c.libDir)
		if err != nil {
			return "", err
		}
	}
	var userSlots int
	if err := conn.QueryRow(ctx, "select count(*) from pg_replication_slots where slot_name !~ $1 and not temporary",
		conf.SlotPattern).Scan(&userSlots); err != nil {
		return "", err
	}
	rules, err := session.CheckRules(ctx, conn)
	return cmp.Or(c.rejection, rules, in.Server().CheckInstallation(), f.CheckLibraries(in.Server(), c.libDir),
		f.CheckTLS(in.Server(), in.Config().RequireTLS), f.CheckReplication(members, userSlots)), err
}
