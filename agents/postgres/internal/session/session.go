// Package session logs in to the servers of a shard (Dialer), and has the queries that several packages need.
package session

import (
	"context"

	"github.com/jackc/pgx/v5"
)

// Session is a connection that is opened again after an error.
type Session struct {
	Open func(context.Context) (*pgx.Conn, error)
	Conn *pgx.Conn
}

// Get returns the connection, and opens it first if necessary.
func (s *Session) Get(ctx context.Context) (_ *pgx.Conn, err error) {
	if s.Conn == nil || s.Conn.IsClosed() {
		s.Conn, err = s.Open(ctx)
	}
	return s.Conn, err
}

// Close closes the connection, if there is one. The next Get opens another.
func (s *Session) Close() {
	if s.Conn != nil {
		_ = s.Conn.Close(context.Background()) // needs no timeout, because Close writes only a few bytes
	}
}

// IsInterrupted reports whether a connection, which may be nil, is closed, or the context of its queries has ended. The
// error of a query then says nothing about what it was to check. Checking only the connection is not enough, because it
// stays open if the context ends between two queries.
func IsInterrupted(ctx context.Context, conn *pgx.Conn) bool {
	return conn == nil || conn.IsClosed() || ctx.Err() != nil
}

// QueryAll returns the rows of a query as structs, whose exported fields are in the order of the columns.
func QueryAll[T any](ctx context.Context, conn *pgx.Conn, sql string, args ...any) ([]T, error) {
	rows, _ := conn.Query(ctx, sql, args...) // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowToStructByPos[T])
}

// QueryOne is QueryAll for a single row.
func QueryOne[T any](ctx context.Context, conn *pgx.Conn, sql string, args ...any) (T, error) {
	rows, _ := conn.Query(ctx, sql, args...)
	return pgx.CollectOneRow(rows, pgx.RowToStructByPos[T])
}

// CloseIfOpen closes a connection that may be nil, and returns err.
func CloseIfOpen(conn *pgx.Conn, err error) error {
	(&Session{Conn: conn}).Close()
	return err
}
