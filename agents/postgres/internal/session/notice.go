package session

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
)

// Notice is a topic on which one agent tells the others something about a copy. A notice is the application_name of a
// session on the primary. So it needs no other channel or credential, and disappears with its agent or that server.
type Notice string

// The topics of notices, and their values.
const (
	BackupWanted  Notice = "backup-wanted"  // the number of the primary's request to a standby
	BackupRunning Notice = "backup-running" // the number of the request that the standby works on
	CloneRunning  Notice = "clone-running"  // the bytes that a clone still has to copy from a standby
)

// Post shows a value until the session ends. The server ends the session if it stays idle for NoticeTimeout.
func (n Notice) Post(ctx context.Context, conn *pgx.Conn, replica uint64, value int64) error {
	ctx, cancel := context.WithTimeout(ctx, NoticeTimeout)
	defer cancel()
	_, err := conn.Exec(ctx,
		"select set_config('application_name', $1, false), set_config('idle_session_timeout', $2, false)",
		fmt.Sprint(n.prefix(replica), value), fmt.Sprint(NoticeTimeout.Milliseconds()))
	return err
}

// Read returns the highest value that a superuser has posted, or 0.
func (n Notice) Read(ctx context.Context, conn *pgx.Conn, replica uint64) (value int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, NoticeTimeout)
	defer cancel()
	// Role 10 is the first superuser. Unless there is a notice, the query does not wait for a lock on pg_authid.
	err = conn.QueryRow(ctx, `
		select coalesce(max(case when pg_has_role(usesysid, 10::oid, 'member')
		                         then substr(application_name, length($1) + 1)::int8 end), 0)
		from pg_stat_get_activity(null) where application_name ~ ('^' || $1 || '\d{1,18}$')`,
		n.prefix(replica)).Scan(&value)
	return value, err
}

func (n Notice) prefix(replica uint64) string {
	return fmt.Sprintf("%s %s r%d ", ApplicationName, n, replica)
}
