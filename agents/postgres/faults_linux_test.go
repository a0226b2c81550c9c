//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/faulttest"
)

var (
	faultSeed = flag.Uint64("fault-seed", 1, "chooses the faults that are combined")
	endurance = flag.Duration("endurance", 0, "run TestEndurance for this long")
)

// TestFaults produces the table in docs/reference/postgres.md.
func TestFaults(t *testing.T) { faulttest.Run(t, faultConfig()) }

// A failover would lose the commits that the frozen primary has not sent.
func TestFaultsOfFrozenAsynchronousShard(t *testing.T) {
	cfg := faultConfig()
	cfg.Create, cfg.Select = append(cfg.Create, "--replication", "async"), "^freeze-"
	faulttest.Run(t, cfg)
}

func TestEndurance(t *testing.T) {
	if *endurance == 0 {
		t.Skip("needs -endurance")
	}
	// Each promotion copies the current WAL segment, and the server keeps all copies until the WAL has advanced by
	// wal_keep_size. The clients write so little that this would take a hundred promotions.
	cfg := faultConfig("archive_timeout: 10s")
	cfg.Pause, cfg.Seed = 100*time.Millisecond, *faultSeed
	faulttest.Endure(t, cfg,
		faulttest.Endurance{Length: *endurance, MetricsPort: 8008, Charts: "../../out/endurance/postgres.svg"})
}

// With two shards, a fault on a primary's machine usually hits a standby too.
func TestFaultsUnderLoad(t *testing.T) {
	cfg := faultConfig()
	cfg.Shards, cfg.Pause = 2, 2*time.Millisecond
	cfg.Select = `^[^+]*/leader|^(kill|stop)-machine/|^isolate/`
	faulttest.Run(t, cfg)
}

func TestFaultsInPairs(t *testing.T) {
	cfg := faultConfig()
	cfg.Shards, cfg.Pairs, cfg.Seed = 2, 20, *faultSeed
	faulttest.Run(t, cfg)
}

// The leases are long, so that a busy host causes no failover for which the administrator would be blamed.
func TestFaultsWithBusyAdministrator(t *testing.T) {
	cfg := faultConfig()
	cfg.Chores, cfg.Seed, cfg.NodeFlags = adminChores(), *faultSeed, []string{"--support-duration", "1s"}
	cfg.MaxOutage = 10 * time.Second
	cfg.MaxHangOutage = cfg.MaxOutage + 5*time.Second // the agent adds unresponsive_after to failover_after
	faulttest.Run(t, cfg)
}

// Each site has a spare machine, to which its member can move.
func TestFaultsWithTwoCopiesAndWitness(t *testing.T) {
	runWithWitness(t, 2, []int{2, 2, 2}, `^(kill-machine|isolate|replace-machine|move.*)/[lfw]|^cut-link|^stale-copy`+
		`|^(switchover|stop-machine|cut-database|cut-site-database|replace-disk)/leader`)
}

func TestFaultsWithFourCopiesAndWitness(t *testing.T) {
	runWithWitness(t, 4, []int{3, 3, 2}, `^(kill-machine|kill-site|isolate-site|move)/[lnfw]|^cut-link|^stale-copy`+
		`|^(cut-site-database|replace-disk|replace-machine)/leader`)
}

func runWithWitness(t *testing.T, copies int, sites []int, faults string) {
	cfg := faultConfig()
	cfg.Shards, cfg.Sites, cfg.Witness, cfg.Select = 2, sites, true, faults
	cfg.Create = append(cfg.Create, fmt.Sprint("replicas=", copies), "witnesses=1", "failover_after=1s",
		fmt.Sprintf("constraints=+zone=z1:%d,+zone=z2:%[1]d", copies/2), "witness_constraints=+zone=z3")
	faulttest.Run(t, cfg)
}

// faultAgentConfig has small WAL limits, which keep the disk from filling without a fault.
const faultAgentConfig = `group: %s
directory: %q
listen: %s:5432
bin_dir: %q
module: %q
password_file: password
parameters: {shared_buffers: 16MB, min_wal_size: 32MB, max_wal_size: 64MB, %s}
pg_hba: ["host all postgres samenet trust"]
`

// The tests with faults do not run in parallel. Three clusters saturate two cores, so that a server takes seconds to
// start, and the limits on outages measure the host.
func faultConfig(parameters ...string) faulttest.Config {
	return faulttest.Config{
		Port:   5432,
		Data:   "*/data",
		Create: []string{"--storage", "postgres"},
		Agent: func(m faulttest.Machine) ([]string, error) {
			file := filepath.Join(m.Etc, "postgres.yaml")
			text := fmt.Appendf(nil, faultAgentConfig, faulttest.Group, m.Dir, m.IP, *binDir, tools+"/cairn.so",
				strings.Join(parameters, ", "))
			return []string{tools + "/cairn-postgres", "run", file},
				errors.Join(os.WriteFile(file, text, 0o644), os.WriteFile(m.Etc+"/password", []byte(password), 0o644))
		},
		Init: func(ctx context.Context, m faulttest.Machine, id shard.ID) error {
			return execOnce(ctx, m, id, `CREATE TABLE IF NOT EXISTS total AS SELECT 0::bigint AS n;
				CREATE TABLE IF NOT EXISTS numbers (number bigint PRIMARY KEY, position bigint UNIQUE)`)
		},
		Dial: func(m faulttest.Machine, id shard.ID) (faulttest.Client, error) {
			return &setClient{url: faultURL(m, id)}, nil
		},
		ReadCopy: func(ctx context.Context, m faulttest.Machine, id shard.ID) (numbers []int64, _ error) {
			conn, err := pgx.Connect(ctx, faultURL(m, id))
			if err != nil {
				return nil, err
			}
			defer conn.Close(ctx)
			// Each element stands for a whole row.
			err = conn.QueryRow(ctx, "SELECT array(SELECT position << 32 | number FROM numbers)").Scan(&numbers)
			return numbers, err
		},
		UseDisk: func(ctx context.Context, m faulttest.Machine) {
			const maxSpareSegments = 16 // more than a server allocates in advance
			for range maxSpareSegments {
				if execOnce(ctx, m, 0, "SELECT pg_logical_emit_message(true, 'fill', ''), pg_switch_wal()") != nil {
					return
				}
			}
		},
	}
}

func faultURL(m faulttest.Machine, id shard.ID) string {
	return fmt.Sprintf("postgres://postgres@%s:%d/postgres?sslmode=disable", m.IP, 5432+id)
}

func execOnce(ctx context.Context, m faulttest.Machine, id shard.ID, statements string) error {
	conn, err := pgx.Connect(ctx, faultURL(m, id))
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, statements)
	return err
}

// setClient stores each number in a row. The same transaction counts the rows, and gives the row its position, so a
// lost update or half a transaction leaves a gap. All transactions are serializable. A standby refuses that level, so
// only a server that considers itself a primary answers.
type setClient struct {
	url  string
	conn *pgx.Conn
}

const (
	serializationFailure, uniqueViolation, tooManyConnections = "40001", "23505", "53300"
	// cancelAfter is the time after which a client cancels a commit. It is shorter than a lease, so an isolated primary
	// still serves reads when the commit is canceled.
	cancelAfter = 100 * time.Millisecond
)

func sqlState(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

func (c *setClient) connect(ctx context.Context) (err error) {
	if c.conn == nil || c.conn.IsClosed() {
		// The server does not log failed statements, of which a standby has many.
		c.conn, err = pgx.Connect(ctx, c.url+"&default_transaction_isolation=serializable&log_min_messages=log")
	}
	return err
}

func (c *setClient) Write(ctx context.Context, number int64) (bool, error) {
	for {
		err := c.connect(ctx)
		if err == nil {
			err = c.insert(ctx, number)
		}
		switch sqlState(err) {
		case serializationFailure:
		case uniqueViolation:
			return false, fmt.Errorf("%w: %w", faulttest.ErrInconsistent, err)
		default:
			return true, err
		}
	}
}

// insert cancels a commit that waits. Plain PostgreSQL then reports success with a warning, without waiting for a
// standby. This client ignores the warning, as applications do.
func (c *setClient) insert(ctx context.Context, number int64) error {
	_, err := c.conn.Exec(ctx, fmt.Sprintf(`BEGIN; UPDATE total SET n = n + 1;
		INSERT INTO numbers SELECT %d, n FROM total`, number))
	if err != nil {
		_, _ = c.conn.Exec(ctx, "ROLLBACK") // if it fails, the session has ended
		return err
	}
	session := c.conn.PgConn()
	defer time.AfterFunc(cancelAfter, func() { _ = session.CancelRequest(ctx) }).Stop()
	tag, err := c.conn.Exec(ctx, "COMMIT")
	if err == nil && tag.String() != "COMMIT" {
		return pgx.ErrTxCommitRollback
	}
	return err
}

func (c *setClient) Read(ctx context.Context, from, to int64) (numbers []int64, _ error) {
	if err := c.connect(ctx); err != nil {
		return nil, err
	}
	// Only the first page of the last read pays for counting all rows.
	const query = `SELECT array(SELECT number FROM numbers WHERE number >= $1 AND number < $2), n,
		CASE $1 WHEN 0 THEN (SELECT count(*) FROM numbers) ELSE (SELECT coalesce(max(position), 0) FROM numbers) END
		FROM total`
	var total, rows int64
	err := c.conn.QueryRow(ctx, query, from, to).Scan(&numbers, &total, &rows)
	if err == nil && total != rows {
		return nil, fmt.Errorf("%w: there are %d rows, but the total is %d", faulttest.ErrInconsistent, rows, total)
	}
	return numbers, err
}

func (c *setClient) Session(ctx context.Context) (string, error) {
	if err := c.connect(ctx); err != nil {
		return "", err
	}
	_, err := c.conn.Exec(ctx, `BEGIN ISOLATION LEVEL READ COMMITTED;
		SELECT pg_logical_emit_message(true, 'session', '') WHERE NOT pg_is_in_recovery(); COMMIT`)
	return fmt.Sprint(c.conn.PgConn().PID(), " from ", c.conn.PgConn().Conn().LocalAddr()), err
}

func (c *setClient) Close() error {
	if c.conn == nil {
		return nil
	}
	return c.conn.PgConn().Conn().Close()
}
