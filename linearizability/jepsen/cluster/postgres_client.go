package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// This file runs the transactions of workloads in SQL. Each transaction reads a group of keys, and may then write some
// of them. The revision of a group is the revision of its newest row. All transactions are serializable. A standby
// refuses that isolation level, so only a server that considers itself a primary answers.

const (
	createTable = `CREATE TABLE IF NOT EXISTS items ` +
		`(key bytea PRIMARY KEY, value bytea, created bigint, modified bigint, version bigint)`
	selectItems = `SELECT key, value, created, modified, version FROM items WHERE key >= $1 AND key < $2 ORDER BY key`
	upsertItem  = `INSERT INTO items VALUES ($1, $2, $3, $3, 1) ` +
		`ON CONFLICT (key) DO UPDATE SET value = $2, modified = $3, version = items.version + 1`
	digestItems = `SELECT count(*) || ' rows, ' || md5(coalesce(string_agg(items::text, '' ORDER BY key), '')) ` +
		`FROM items`
)

// SQLSTATE codes.
const (
	serializationFailure = "40001"
	cannotConnectNow     = "57P03" // also the error of a primary without a lease
)

const (
	// attemptTimeout limits a transaction up to its commit. It exceeds the time for which a primary waits for a lease.
	attemptTimeout = 700 * time.Millisecond
	// cancelAfter is the time after which a client cancels a commit. It is shorter than a lease, so an isolated primary
	// still serves reads when the commit is canceled.
	cancelAfter = 100 * time.Millisecond
	// staleSessions is the number of sessions that are kept open for DoStale. While a server is paused, one session is
	// lost every attemptTimeout, and some sessions must be left when the server resumes.
	staleSessions = 8
	maxSessions   = 40 // per pool; two pools fit into the default max_connections
)

// SQLClient is the DatabaseClient for PostgreSQL. It finds a primary as libpq does with several hosts: by trying one
// after the other.
type SQLClient struct {
	hosts   []string
	servers [postgresShards][]*sqlServer // by index in hosts
	primary [postgresShards]atomic.Int64 // index of the server to try next, modulo the number of hosts
	logger  *slog.Logger

	commits, cancels, staleAttempts atomic.Int64
}

// sqlServer has the sessions of one server.
type sqlServer struct {
	current, stale *pgxpool.Pool
	staleBusy      sync.Mutex // held during DoStale, so that an unreachable server delays only one client
}

func newSQLClient(hosts []string, flaw Flaw, logger *slog.Logger) (*SQLClient, error) {
	c := &SQLClient{hosts: hosts, logger: logger}
	for id := range shard.ID(postgresShards) {
		for _, host := range hosts {
			current, err1 := newPool(serverAddress(host, id), 0 /* minSessions */, flaw)
			stale, err2 := newPool(serverAddress(host, id), staleSessions, flaw)
			if err := errors.Join(err1, err2); err != nil {
				return nil, err
			}
			c.servers[id] = append(c.servers[id], &sqlServer{current: current, stale: stale})
		}
	}
	return c, nil
}

func newPool(address string, minSessions int32, flaw Flaw) (*pgxpool.Pool, error) {
	cfg, err := pgxpool.ParseConfig("postgres://postgres@" + address + "/postgres?sslmode=disable")
	if err != nil {
		return nil, err
	}
	cfg.MinConns, cfg.MaxConns = minSessions, maxSessions
	cfg.HealthCheckPeriod, cfg.ConnConfig.ConnectTimeout = time.Second, DialTimeout
	// Do not ping before a request: the request itself must be waiting when a paused server resumes.
	cfg.ShouldPing = func(context.Context, pgxpool.ShouldPingParams) bool { return false }
	cfg.ConnConfig.RuntimeParams = map[string]string{
		"default_transaction_isolation": "serializable",
		"enable_seqscan":                "off", // a scan would conflict with all writes
		"jit":                           "off", // the high cost estimate of a disabled scan would trigger JIT
		"log_min_messages":              "log", // do not log failed statements: the history has them
	}
	if flaw == LocalCommit {
		cfg.ConnConfig.RuntimeParams["synchronous_commit"] = "local"
	}
	return pgxpool.NewWithConfig(context.Background(), cfg)
}

// Close implements DatabaseClient.
func (c *SQLClient) Close() {
	c.logger.Info("SQL client closed",
		"commits", c.commits.Load(), "cancels", c.cancels.Load(), "stale_attempts", c.staleAttempts.Load())
	for _, s := range slices.Concat(c.servers[:]...) {
		s.current.Close()
		s.stale.Close()
	}
}

// Do implements DatabaseClient. A transaction without conditions is repeated even after an unknown outcome: the earlier
// attempt has locked its rows, so it cannot take effect after the later one.
func (c *SQLClient) Do(ctx context.Context, id shard.ID, txn *kvpb.Txn) (result *kvpb.Result, err error) {
	var unknown error
	for {
		err = c.onPrimary(id, func(pool *pgxpool.Pool) (err error) {
			result, err = c.attempt(ctx, pool, txn)
			return err
		})
		if errors.Is(err, shardkv.ErrUnknown) {
			unknown = err
		}
		switch {
		case err == nil:
			return result, nil
		case unknown != nil && len(txn.Conditions) > 0, !Sleep(ctx, PauseRefused):
			return nil, cmp.Or(unknown, err)
		}
	}
}

// DoStale implements DatabaseClient. It uses a session that may be older than the last failover.
func (c *SQLClient) DoStale(ctx context.Context, id shard.ID, txn *kvpb.Txn) (*kvpb.Result, error) {
	s := c.servers[id][rand.IntN(len(c.hosts))]
	// Unconditional writes belong to the setup of a workload, which must not risk an unknown outcome.
	if len(txn.Puts) > 0 && len(txn.Conditions) == 0 || !s.staleBusy.TryLock() {
		return nil, errNoConnection
	}
	defer s.staleBusy.Unlock()
	c.staleAttempts.Add(1)
	return c.attempt(ctx, s.stale, txn)
}

// onPrimary calls do for the presumed primary. If that fails, later calls try the next server.
func (c *SQLClient) onPrimary(id shard.ID, do func(*pgxpool.Pool) error) error {
	i := c.primary[id].Load()
	err := do(c.servers[id][int(i)%len(c.hosts)].current)
	if e := serverError(err); err != nil && e.Code != serializationFailure {
		c.primary[id].CompareAndSwap(i, i+1)
	}
	return err
}

// attempt runs a transaction once.
func (c *SQLClient) attempt(ctx context.Context, pool *pgxpool.Pool, txn *kvpb.Txn) (*kvpb.Result, error) {
	soon, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	conn, err := pool.Acquire(soon)
	if err != nil {
		return nil, err
	}
	defer conn.Release()
	result, err := execute(soon, conn, txn)
	if err == nil && len(txn.Puts) > 0 {
		if err = c.commit(ctx, conn); err == nil && result.Succeeded {
			c.commits.Add(1)
		}
	}
	switch session := conn.Conn().PgConn(); {
	case session.IsClosed() && soon.Err() == nil:
		pool.Reset() // the server has ended the other sessions too
	case session.TxStatus() != 'I': // not idle: a transaction is still open
		_, _ = conn.Exec(soon, "ROLLBACK") // if it fails, Release closes the session
	}
	return result, err
}

// execute runs the statements of a transaction. If it has puts, the caller must commit it.
func execute(ctx context.Context, conn *pgxpool.Conn, txn *kvpb.Txn) (*kvpb.Result, error) {
	from, to := txn.ReadFrom, txn.ReadTo
	if len(txn.Puts) > 0 {
		if from == nil {
			from, to = txn.Puts[0].Key, append(slices.Clone(txn.Puts[len(txn.Puts)-1].Key), 0)
		}
		if _, err := conn.Exec(ctx, "BEGIN"); err != nil {
			return nil, err
		}
	}
	rows, _ := conn.Query(ctx, selectItems, from, to) // CollectRows returns the error
	items, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (*kvpb.Item, error) {
		item := &kvpb.Item{}
		return item, row.Scan(&item.Key, &item.Value, &item.Created, &item.Modified, &item.Version)
	})
	if err != nil {
		return nil, err
	}
	result := &kvpb.Result{Items: items, Offset: 1} // as in etcd, the first write has revision 2
	modified := map[string]uint64{}
	for _, item := range items {
		modified[string(item.Key)], result.Offset = item.Modified, max(result.Offset, item.Modified)
	}
	result.Succeeded = !slices.ContainsFunc(txn.Conditions, func(c *kvpb.Item) bool {
		return modified[string(c.Key)] != c.Modified
	})
	if !result.Succeeded || len(txn.Puts) == 0 {
		return result, nil
	}
	result.Offset++
	var batch pgx.Batch
	for _, put := range txn.Puts {
		batch.Queue(upsertItem, put.Key, put.Value, result.Offset)
	}
	return result, conn.SendBatch(ctx, &batch).Close()
}

// commit commits, and cancels the COMMIT statement after cancelAfter. Plain PostgreSQL then reports success with a
// warning, without waiting for a standby. This client ignores the warning, as applications do.
func (c *SQLClient) commit(ctx context.Context, conn *pgxpool.Conn) error {
	session := conn.Conn().PgConn()
	cancelTimer := time.AfterFunc(cancelAfter, func() {
		c.cancels.Add(1)
		_ = session.CancelRequest(ctx) // the server may be unreachable
	})
	defer cancelTimer.Stop()
	_, err := conn.Exec(ctx, "COMMIT")
	if e := serverError(err); err == nil || e.SeverityUnlocalized == "ERROR" || e.Code == cannotConnectNow {
		return err
	}
	return fmt.Errorf("%w: %w", shardkv.ErrUnknown, err)
}

// serverError returns the server's part of an error, which is empty if the server has not answered.
func serverError(err error) *pgconn.PgError {
	e := &pgconn.PgError{}
	errors.As(err, &e)
	return e
}

// Exec runs a statement once, on the presumed primary.
func (c *SQLClient) Exec(ctx context.Context, id shard.ID, statement string) error {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()
	return c.onPrimary(id, func(pool *pgxpool.Pool) error {
		_, err := pool.Exec(ctx, statement)
		return err
	})
}

// digest summarizes all rows of a copy, which may be a standby.
func (c *SQLClient) digest(ctx context.Context, id shard.ID, host string) (digest string, err error) {
	i := slices.Index(c.hosts, host)
	if i < 0 {
		return "", fmt.Errorf("unknown host %q", host)
	}
	query := func(tx pgx.Tx) error { return tx.QueryRow(ctx, digestItems).Scan(&digest) }
	err = pgx.BeginTxFunc(ctx, c.servers[id][i].current, pgx.TxOptions{IsoLevel: pgx.RepeatableRead}, query)
	return digest, err
}
