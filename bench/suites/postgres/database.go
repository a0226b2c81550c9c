package postgres

import (
	"context"
	"errors"
	"fmt"
	"log"
	"path/filepath"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/internal/loopdisk"
)

const (
	// servers is the number of machines that run PostgreSQL. As many further machines are available for metadata.
	servers = 3
	// waitTimeout limits every wait. It is several times Patroni's slowest recovery.
	waitTimeout = 2 * time.Minute
	// sessionSettings turn off the logging of errors, because a standby refuses every insert.
	sessionSettings = " port=5432 user=postgres dbname=postgres sslmode=disable log_min_messages=fatal"
)

// manager runs PostgreSQL on the machines of a database. An argument i is the index of such a machine.
type manager interface {
	// start configures and boots all machines.
	start(context.Context) error
	boot(i int) error
	// process returns the manager's own process.
	process(i int) *cluster.Process
	dataDir(i int) string
	// roles returns an error unless the manager considers the database healthy.
	roles(context.Context) (roles, error)
	// switchOver returns when the successor has become the primary.
	switchOver(context.Context, roles) error
	// metadataMajority returns nodes without PostgreSQL that are a majority of the metadata's voters.
	metadataMajority() (*cluster.Cluster, []*cluster.Node)
}

// roles are the machines of the primary, and of a standby that may take over.
type roles struct{ primary, successor int }

// database is a PostgreSQL cluster with its manager and its clients.
type database struct {
	worker
	dir      string
	machines []*cluster.Machine
	manager  manager
	writers  writers
	mounted  []loopdisk.Disk
}

func (db *database) String() string { return filepath.Base(db.dir) }

// machineName returns the name that package cluster gives to the node on a machine. Patroni uses the same names.
func machineName(i int) string { return fmt.Sprint("node", i+1) }

func (db *database) path(i int, file string) string {
	return filepath.Join(db.dir, machineName(i), file)
}

// startDatabase returns a healthy database whose writers are running.
func (b *benchmark) startDatabase(ctx context.Context, w worker) (_ *database, err error) {
	n := int(b.clustersCreated.Add(1))
	db := &database{worker: w, dir: filepath.Join(b.installDir(w.name), fmt.Sprint(w.name, "-", n))}
	db.manager = w.newManager(db)
	db.machines, err = cluster.NewMachines(ctx, n, 2*servers)
	if err != nil {
		return nil, err
	}
	if err = db.manager.start(ctx); err == nil {
		err = poll(ctx, db.createTable)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start %s: %w", db, err), db.stop())
	}
	for i := range servers {
		go db.writers.run(ctx, db, i)
	}
	log.Printf("%s: ready", db)
	return db, nil
}

func (db *database) stop() (err error) {
	db.writers.stopped.Store(true)
	for _, machine := range db.machines {
		err = errors.Join(err, machine.Signal(context.Background(), syscall.SIGKILL))
	}
	return errors.Join(err, db.removeVolumes())
}

func (db *database) createTable(ctx context.Context) error {
	current, err := db.health(ctx)
	if err == nil {
		_, err = db.query(ctx, current.primary, "CREATE TABLE IF NOT EXISTS writes (id bigint)")
	}
	return err
}

// health returns an error unless the manager reports no problem, and all standbys stream from its primary.
func (db *database) health(ctx context.Context) (roles, error) {
	current, err := db.manager.roles(ctx)
	if err != nil {
		return current, err
	}
	standbys, err := db.query(ctx, current.primary, `SELECT pid FROM pg_stat_replication
		WHERE state = 'streaming' AND replay_lsn IS NOT NULL AND NOT pg_is_in_recovery()`)
	if want := servers - 1; err == nil && len(standbys) != want {
		err = fmt.Errorf("%d standbys stream from %s, want %d", len(standbys), machineName(current.primary), want)
	}
	return current, err
}

func (db *database) awaitHealth(ctx context.Context) (current roles, err error) {
	err = poll(ctx, func(ctx context.Context) error {
		current, err = db.health(ctx)
		return err
	})
	return current, err
}

func (db *database) connect(ctx context.Context, i int) (*pgx.Conn, error) {
	return pgx.Connect(ctx, "host="+db.machines[i].IP+sessionSettings)
}

// query runs a statement that returns at most one column of integers.
func (db *database) query(ctx context.Context, i int, sql string) ([]int64, error) {
	conn, err := db.connect(ctx, i)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx)
	rows, _ := conn.Query(ctx, sql) // CollectRows returns the error
	return pgx.CollectRows(rows, pgx.RowTo[int64])
}

// poll repeats a check until it succeeds. Its long interval leaves the CPU to the trials of other clusters.
func poll(ctx context.Context, check func(context.Context) error) error {
	return load.Poll(ctx, time.Second, waitTimeout, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, load.Timeout)
		defer cancel()
		return check(ctx)
	})
}
