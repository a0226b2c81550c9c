package postgres

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/bench/cluster"
)

const patroniConfig = `scope: bench
name: {name}
restapi: {listen: "{address}:8008", connect_address: "{address}:8008"}
etcd3: {hosts: "{etcd}"}
bootstrap:
  dcs:{dcs}
    maximum_lag_on_failover: 1048576
    check_timeline: true
    postgresql:
      use_pg_rewind: true
      remove_data_directory_on_rewind_failure: true
      remove_data_directory_on_diverged_timelines: true
      use_slots: true
postgresql:
  listen: "{address}:5432"
  connect_address: "{address}:5432"
  use_unix_socket: true
  bin_dir: {bin}
  data_dir: {dir}/data
  pgpass: {dir}/pgpass
  authentication:
    superuser: {username: postgres, password: bench}
    replication: {username: replicator, password: bench}
  parameters: {shared_buffers: 32MB, wal_retrieve_retry_interval: {retry}, unix_socket_directories: {dir}}
  pg_hba:
  - local all all trust
  - local replication all trust
  - host all postgres 10.0.0.0/8 trust
  - host replication replicator 10.0.0.0/8 md5
`

// patroniManager runs Patroni beside each server, and etcd on further machines, which no fault of a primary affects.
// To save CPU, etcd has a single member unless the metadata is to be lost.
type patroniManager struct {
	db               *database
	dcsSettings      string // lines of bootstrap.dcs
	walRetryInterval string
	successorRole    string // of a standby that may take over

	etcd      *cluster.Cluster
	processes [servers]*cluster.Process
}

// newDebianPatroni uses the settings of /etc/patroni/config.yml.in, with which replication is asynchronous.
func newDebianPatroni(db *database) manager {
	return &patroniManager{db: db, walRetryInterval: "5s", successorRole: "replica", dcsSettings: `
    ttl: 30
    loop_wait: 10
    retry_timeout: 10`}
}

// newTunedPatroni uses the lowest timers that Patroni's documentation allows. As with Cairn, every commit waits for a
// standby, and the primary outlives the metadata. Standbys reconnect quickly, because the first commit of a new primary
// would otherwise wait up to 5 s for them.
func newTunedPatroni(db *database) manager {
	return &patroniManager{db: db, walRetryInterval: "200ms", successorRole: "sync_standby", dcsSettings: `
    ttl: 20
    loop_wait: 1
    retry_timeout: 3
    synchronous_mode: true
    synchronous_mode_strict: true
    failsafe_mode: true`}
}

func (m *patroniManager) start(ctx context.Context) error {
	_, patroniErr := exec.LookPath("patroni")
	binDir, err := cluster.Output(ctx, "pg_config", "--bindir")
	if err := errors.Join(patroniErr, err); err != nil {
		return err
	}
	etcdMachines := m.db.machines[servers:]
	if !m.db.losesMetadata {
		etcdMachines = etcdMachines[:1]
	}
	m.etcd, err = cluster.Start(ctx, cluster.Config{
		Name:     "etcd",
		Dir:      filepath.Join(m.db.dir, "etcd"),
		System:   cluster.Etcd{Binary: "etcd"},
		Machines: etcdMachines,
	})
	if err != nil {
		return err
	}
	for i := range servers {
		dir := m.db.path(i, "")
		config := strings.NewReplacer(
			"{name}", machineName(i),
			"{address}", m.db.machines[i].IP,
			"{etcd}", strings.Join(m.etcd.Endpoints(), ","),
			"{dcs}", m.dcsSettings,
			"{retry}", m.walRetryInterval,
			"{bin}", strings.TrimSpace(string(binDir)),
			"{dir}", dir,
		).Replace(patroniConfig)
		err = errors.Join(
			err,
			m.db.mountVolume(i),
			cluster.Run(ctx, "install", "--directory", "--owner=postgres", dir),
			os.WriteFile(filepath.Join(dir, "patroni.yml"), []byte(config), 0o644),
			m.boot(i),
		)
	}
	return err
}

func (m *patroniManager) boot(i int) (err error) {
	cmd := m.db.machines[i].Command(
		"setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--reset-env", "patroni", "patroni.yml")
	cmd.Dir = m.db.path(i, "")
	m.processes[i], err = cluster.StartProcess(cmd, cmd.Dir+".log")
	return err
}

func (m *patroniManager) process(i int) *cluster.Process { return m.processes[i] }
func (m *patroniManager) dataDir(i int) string           { return m.db.path(i, "data") }
func (m *patroniManager) url(i int) string               { return "http://" + m.db.machines[i].IP + ":8008" }

func (m *patroniManager) metadataMajority() (*cluster.Cluster, []*cluster.Node) {
	return m.etcd, m.etcd.Nodes[:2]
}

func (m *patroniManager) switchOver(ctx context.Context, current roles) error {
	body := fmt.Sprintf(`{"leader": %q, "candidate": %q}`, machineName(current.primary), machineName(current.successor))
	_, err := cluster.Fetch(ctx, http.MethodPost, m.url(current.primary)+"/switchover", body)
	return err
}

func (m *patroniManager) roles(ctx context.Context) (roles, error) {
	type member struct{ Role, State string }
	var view struct{ Members []member } // ordered by name
	body, err := cluster.Fetch(ctx, http.MethodGet, m.url(0)+"/cluster", "")
	if err := cmp.Or(err, json.Unmarshal(body, &view)); err != nil {
		return roles{}, err
	}
	current := roles{
		primary:   slices.Index(view.Members, member{"leader", "running"}),
		successor: slices.Index(view.Members, member{m.successorRole, "running"}),
	}
	anyIsDown := slices.ContainsFunc(view.Members, func(m member) bool { return m.State != "running" })
	if len(view.Members) != servers || anyIsDown || current.primary < 0 || current.successor < 0 {
		return roles{}, fmt.Errorf("got members %v, want a running leader and two running standbys", view.Members)
	}
	return current, nil
}
