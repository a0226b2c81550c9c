package declare

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// sessions are those of one call on the local primary.
type sessions struct {
	dialer *session.Dialer
	main   *pgx.Conn
}

// Objects does the work of shard.Declarer.Declare on the local primary.
func Objects(ctx context.Context, d *session.Dialer, o shard.Objects) (result shard.Declared, _ error) {
	spec, found := parseSpec(o, d.Account.Superuser)
	if len(found) > 0 {
		return shard.Declared{Problems: found}, nil
	}
	conn, err := d.Connect(ctx)
	if err != nil {
		return result, err
	}
	defer conn.Close(ctx)
	s := &sessions{dialer: d, main: conn}
	if len(o.Spec) == 0 {
		present, err := readCatalog(ctx, s, func(name string) bool { return !strings.HasPrefix(name, "template") })
		result.Present, _ = json.Marshal(present.export(o.Secrets)) // all its types have an encoding
		return result, err
	}
	steps, found, err := s.plan(ctx, spec, o)
	if err != nil || len(found) > 0 {
		return shard.Declared{Problems: found}, err
	}
	for _, st := range steps {
		result.Changes = append(result.Changes, st.ObjectChange)
	}
	if o.DryRun || len(steps) == 0 {
		return result, nil
	}
	for _, st := range steps {
		if err := s.run(ctx, st); err != nil {
			return result, fmt.Errorf("%s: %w", strings.Join(st.Path, "."), err)
		}
	}
	// PostgreSQL only warns if it cannot revoke what another role has granted.
	left, _, err := s.plan(ctx, spec, o)
	if err == nil && len(left) > 0 {
		err = fmt.Errorf("%s: the change had no effect: make it with SQL", strings.Join(left[0].Path, "."))
	}
	return result, err
}

func (s *sessions) plan(ctx context.Context, spec Spec, o shard.Objects) ([]step, problems, error) {
	present, err := readCatalog(ctx, s, func(name string) bool { return len(spec.Databases[name].Extensions) > 0 })
	if err != nil {
		return nil, nil, err
	}
	steps, found := plan(spec, present, o)
	return steps, found, nil
}

// run makes a change, and waits for the standbys like a client. The server never sees a password.
func (s *sessions) run(ctx context.Context, st step) error {
	if st.password != "" {
		verifier, err := session.SCRAMVerifier(st.password)
		if err != nil {
			return err
		}
		st.sql += "'" + verifier + "'"
	}
	return s.in(ctx, st.database, func(conn *pgx.Conn) error {
		// A statement that waits for a lock keeps all later ones waiting. The server's log must not get a verifier.
		const settings = "set synchronous_commit = on; set lock_timeout = '10s'; set log_min_error_statement = panic"
		if _, err := conn.Exec(ctx, settings); err != nil {
			return err
		}
		_, err := conn.Exec(ctx, st.sql)
		return err
	})
}

// in calls f with a session in a database, or in any if the name is empty.
func (s *sessions) in(ctx context.Context, database string, f func(*pgx.Conn) error) error {
	if database == "" {
		return f(s.main)
	}
	conn, err := s.dialer.Connect(ctx, "dbname="+session.QuoteOption(database))
	if err != nil {
		return err
	}
	return session.CloseIfOpen(conn, f(conn))
}
