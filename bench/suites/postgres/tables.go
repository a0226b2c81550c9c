package postgres

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/bench/load"
)

// The large database consists of the tables t0, t1 and so on. A page holds seven rows, and has room for an update.
const (
	tableBytes  = 128 << 20
	tableRows   = tableBytes / (8 << 10) * 7
	fillerBytes = 940
	// updaterSessions is enough for the default rate up to a latency of 80 ms.
	updaterSessions = 16
)

// updaters are the clients of the large database. They share sessions, which are nil until they are first used.
type updaters struct {
	conninfo string
	tables   int
	sessions chan *pgx.Conn
}

// fillTables creates the tables. Their rows are frozen, so that no vacuum writes them again during a measurement.
func (db *database) fillTables(ctx context.Context, primary, tables int) error {
	conn, err := db.connect(ctx, primary)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	var rows []byte
	for id := range tableRows {
		rows = fmt.Appendf(rows, "%d\t0\t%016x%s\n", id, rand.Uint64(), strings.Repeat("x", fillerBytes))
	}
	for i := range tables {
		log.Printf("filling table %d of %d", i+1, tables)
		sql := fmt.Sprintf(`CREATE TABLE t%d (id int, n int, filler text); COPY t%[1]d FROM STDIN (FREEZE);
			ALTER TABLE t%[1]d ADD PRIMARY KEY (id)`, i)
		if _, err := conn.PgConn().CopyFrom(ctx, bytes.NewReader(rows), sql); err != nil {
			return err
		}
		if err := awaitArchiver(ctx, conn); err != nil {
			return err
		}
	}
	if _, err := conn.Exec(ctx, "VACUUM (ANALYZE)"); err != nil {
		return err
	}
	_, err = conn.Exec(ctx, "CHECKPOINT")
	return err
}

// awaitArchiver keeps WAL from piling up on the disk.
func awaitArchiver(ctx context.Context, conn *pgx.Conn) error {
	return load.Poll(ctx, 100*time.Millisecond, waitTimeout, func(ctx context.Context) error {
		var waiting int
		err := conn.QueryRow(ctx, "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name ~ 'ready'").Scan(&waiting)
		if waiting > 0 {
			return fmt.Errorf("%d segments wait for the archiver", waiting)
		}
		return err
	})
}

func newUpdaters(db *database, tables int) *updaters {
	u := &updaters{tables: tables, sessions: make(chan *pgx.Conn, updaterSessions)}
	u.conninfo = fmt.Sprintf("host=%s,%s target_session_attrs=read-write%s",
		db.machines[firstCopy].IP, db.machines[secondCopy].IP, sessionSettings)
	for range updaterSessions {
		u.sessions <- nil
	}
	return u
}

// update changes a random row on the primary. It retries until ctx ends, which is safe because it is idempotent.
func (u *updaters) update(ctx context.Context, r load.Request) error {
	conn := <-u.sessions // the holders have earlier deadlines
	defer func() { u.sessions <- conn }()
	sql := fmt.Sprintf("UPDATE t%d SET n = %d WHERE id = %d",
		r.Random.IntN(u.tables), r.Sequence, r.Random.IntN(tableRows))
	return load.Poll(ctx, idlePause, load.Timeout, func(ctx context.Context) (err error) {
		if conn == nil || conn.IsClosed() {
			if conn, err = pgx.Connect(ctx, u.conninfo); err != nil {
				return err
			}
		}
		if _, err = conn.Exec(ctx, sql); err != nil {
			_ = conn.Close(ctx) // the primary may have changed
		}
		return err
	})
}

func (u *updaters) close(ctx context.Context) {
	for range updaterSessions {
		if conn := <-u.sessions; conn != nil {
			_ = conn.Close(ctx)
		}
	}
}
