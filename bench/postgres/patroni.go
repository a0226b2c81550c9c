package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// patroniSettings are the settings that differ between the systems.
type patroniSettings struct {
	dcs       string // lines of bootstrap.dcs
	retryWAL  string // wal_retrieve_retry_interval
	successor string // role of a standby that may take over
}

// debianSettings are those of /etc/patroni/config.yml.in. Replication is asynchronous.
func debianSettings() patroniSettings {
	return patroniSettings{retryWAL: "5s", successor: "replica", dcs: `
    ttl: 30
    loop_wait: 10
    retry_timeout: 10`}
}

// tunedSettings have the lowest timers that Patroni's documentation allows. As with Cairn, every commit waits for a standby, and the primary outlives the
// metadata. Standbys reconnect quickly, or the first commit of a new primary would wait up to 5 s for them.
func tunedSettings() patroniSettings {
	return patroniSettings{retryWAL: "200ms", successor: "sync_standby", dcs: `
    ttl: 20
    loop_wait: 1
    retry_timeout: 3
    synchronous_mode: true
    synchronous_mode_strict: true
    failsafe_mode: true`}
}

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

// patroni runs Patroni on each server's machine, and etcd on further machines, which no fault of a primary affects. To save CPU, etcd has a single member
// except for the loss of the metadata.
type patroni struct {
	*cluster
	settings patroniSettings
	members  int // of etcd
}

func findPatroni(context.Context, string) error {
	_, patroniErr := exec.LookPath("patroni")
	_, etcdErr := exec.LookPath("etcd")
	return errors.Join(patroniErr, etcdErr)
}

func patroniWith(settings patroniSettings) func(*cluster, bool) manager {
	return func(c *cluster, forMetadata bool) manager {
		if forMetadata {
			return &patroni{c, settings, 3}
		}
		return &patroni{c, settings, 1}
	}
}

func (p *patroni) machines() int { return servers + p.members }

func (p *patroni) dataDir(i int) string { return p.path(i, "data") }

func (p *patroni) create(ctx context.Context) error {
	bin, err := output(ctx, "pg_config", "--bindir")
	if err != nil {
		return err
	}
	var endpoints []string
	for i := servers; i < p.Machines; i++ {
		endpoints = append(endpoints, p.Address(i)+":2379")
		if err := p.boot(i); err != nil {
			return err
		}
	}
	if err := poll(ctx, "etcd", p.checkEtcd); err != nil {
		return err
	}
	for i := range servers {
		config := strings.NewReplacer("{name}", machineName(i), "{address}", p.Address(i), "{etcd}", strings.Join(endpoints, ","),
			"{dcs}", p.settings.dcs, "{retry}", p.settings.retryWAL, "{bin}", string(bytes.TrimSpace(bin)), "{dir}", p.path(i, "")).Replace(patroniConfig)
		if err := os.WriteFile(p.path(i, "patroni.yml"), []byte(config), 0o644); err != nil {
			return err
		}
		if _, err := output(ctx, "chown", "postgres:", p.path(i, "")); err != nil {
			return err
		}
		if err := p.boot(i); err != nil {
			return err
		}
	}
	return nil
}

func (p *patroni) boot(i int) error {
	if i < servers {
		return p.spawn(i, "patroni.log", "setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--reset-env", "patroni", "patroni.yml")
	}
	var members []string
	for m := servers; m < p.Machines; m++ {
		members = append(members, machineName(m)+"=http://"+p.Address(m)+":2380")
	}
	clients, peers := "http://"+p.Address(i)+":2379", "http://"+p.Address(i)+":2380"
	return p.spawn(i, "etcd.log", "etcd", "--name", machineName(i), "--initial-cluster", strings.Join(members, ","),
		"--listen-client-urls", clients, "--advertise-client-urls", clients, "--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers)
}

func (p *patroni) checkEtcd(ctx context.Context) error {
	_, err := request(ctx, http.MethodGet, "http://"+p.Address(servers)+":2379/health", "")
	return err
}

func (p *patroni) roles(ctx context.Context) (r roles, err error) {
	body, err := request(ctx, http.MethodGet, "http://"+p.Address(0)+":8008/cluster", "")
	if err != nil {
		return r, err
	}
	type member struct{ Role, State string }
	var view struct{ Members []member } // ordered by name
	if err := json.Unmarshal(body, &view); err != nil {
		return r, fmt.Errorf("GET /cluster: %w", err)
	}
	r = roles{slices.Index(view.Members, member{"leader", "running"}), slices.Index(view.Members, member{p.settings.successor, "running"})}
	if len(view.Members) != servers || min(r.primary, r.successor) < 0 || slices.ContainsFunc(view.Members, func(m member) bool { return m.State != "running" }) {
		return r, fmt.Errorf("the members are %v", view.Members)
	}
	return r, nil
}

func (p *patroni) switchOver(ctx context.Context, r roles) error {
	body := fmt.Sprintf(`{"leader": %q, "candidate": %q}`, machineName(r.primary), machineName(r.successor))
	_, err := request(ctx, http.MethodPost, "http://"+p.Address(r.primary)+":8008/switchover", body)
	return err
}

func (p *patroni) metadataMajority() []int { return []int{servers, servers + 1} }

// request returns the body of a response with status 200.
func request(ctx context.Context, method, url, body string) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	client := http.Client{Timeout: patience, Transport: &http.Transport{DisableKeepAlives: true}} // and without a proxy
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }() // it was read
	data, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s %s: %s: %s", method, url, resp.Status, data)
	}
	return data, err
}
