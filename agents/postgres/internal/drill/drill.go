// Package drill keeps the scratch area of "cairn drill": a database with one table, and a role that can only insert
// into that table. A table in a database of the user would fire event triggers, and break the subscribers of a
// publication FOR ALL TABLES.
//
// The role cannot log in, so it needs no password and no rule in pg_hba.conf. The agent's sessions assume it.
package drill

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/agents/postgres/internal/session"
	"github.com/cairndb/cairn/shard"
)

// Name is the name of both the database and the role.
const Name = "cairn_drill"

// marker is the comment of the role. It is set in the transaction that creates the role, and the database exists only
// while the role does. So the agent can always tell both from objects of the user that have the same name.
const marker = "Temporary. The next cairn drill drops this role and its database."

// ErrNameTaken is returned instead of changing a role or a database that no drill has created.
var ErrNameTaken = errors.New("a role or a database has the name " + Name + ", which the drill needs: rename it")

// Area is the scratch area of one drill. Its methods use the local server, and fail unless that serves writes.
type Area struct {
	Dialer *session.Dialer
	ID     uint64 // of the drill
}

// Create replaces the area of any earlier drill by an empty one.
func (a Area) Create(ctx context.Context) error {
	if err := a.Remove(ctx); err != nil {
		return err
	}
	err := a.exec(ctx, "postgres",
		fmt.Sprintf("create role %s; comment on role %[1]s is '%s'", Name, marker),
		// The limit admits only superusers, so that no other role can put data or code into the database.
		fmt.Sprintf("create database %s template template0 connection limit 0", Name))
	if err != nil {
		return err
	}
	return a.exec(ctx, Name, fmt.Sprintf("create table %s (n int8); grant insert on %[1]s to %s", a.table(), Name))
}

// Write logs in, and commits a row.
func (a Area) Write(ctx context.Context, row uint64) error {
	conn, err := a.Dialer.ConnectAsClient(ctx, Name, Name)
	if err != nil {
		return err
	}
	_, err = conn.Exec(ctx, fmt.Sprintf("insert into %s values (%d)", a.table(), row))
	return session.CloseIfOpen(conn, err)
}

// Read returns the rows, and an LSN after them at which a record of the WAL ends.
func (a Area) Read(ctx context.Context) (answer shard.DrillAnswer, _ error) {
	conn, err := a.connect(ctx, Name)
	if err != nil {
		return answer, err
	}
	defer conn.Close(ctx)
	answer.Rows, err = a.ReadOn(ctx, conn)
	if err != nil {
		return answer, err
	}
	err = conn.QueryRow(ctx, "select pg_create_restore_point('cairn drill')::text").Scan(&answer.Target)
	return answer, err
}

// ReadOn returns the rows that any server has. The session must be in the database Name.
func (a Area) ReadOn(ctx context.Context, conn *pgx.Conn) ([]uint64, error) {
	rows, _ := conn.Query(ctx, "select n from "+a.table()) // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowTo[uint64])
}

// Remove drops the database and the role of any drill.
func (a Area) Remove(ctx context.Context) error {
	conn, err := a.connect(ctx, "postgres")
	if err != nil {
		return err
	}
	var isTaken bool
	err = conn.QueryRow(ctx, `
		with r as (select shobj_description(oid, 'pg_authid') as comment from pg_authid where rolname = $1)
		select exists (select from r where comment is distinct from $2)
		    or exists (select from pg_database where datname = $1
		               and (not exists (select from r) or datconnlimit not in (0, -2)))`, // -2: a drop was interrupted
		Name, marker).Scan(&isTaken)
	if err := session.CloseIfOpen(conn, err); err != nil {
		return err
	}
	if isTaken {
		return ErrNameTaken
	}
	return a.exec(ctx, "postgres", "drop database if exists "+Name+" with (force)", "drop role if exists "+Name)
}

func (a Area) table() string { return fmt.Sprintf("public.rows_%x", a.ID) }

// connect opens a superuser's session that the module fences, and whose commits wait for the standbys.
func (a Area) connect(ctx context.Context, database string) (*pgx.Conn, error) {
	return a.Dialer.Connect(ctx, "dbname="+database, "application_name="+Name, "synchronous_commit=on")
}

// exec runs each statement in a separate transaction.
func (a Area) exec(ctx context.Context, database string, statements ...string) error {
	conn, err := a.connect(ctx, database)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	for _, sql := range statements {
		if _, err := conn.Exec(ctx, sql); err != nil {
			return err
		}
	}
	return nil
}
