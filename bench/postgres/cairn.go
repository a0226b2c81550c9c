package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
)

const agentConfig = `group: pg
directory: %[1]s/pg
listen: %[2]s:5432
http: %[2]s:8008
password_file: %[1]s/password
module: %[3]s
parameters: {shared_buffers: 32MB}
pg_hba: ["host all postgres 10.0.0.0/8 trust"]
`

// cairn runs a Cairn node with default settings on each machine. For the loss of the metadata, three further machines hold most voters of Cairn's own ranges.
type cairn struct {
	*cluster
	size int
}

// cairnStatus is a part of the output of cairn status.
type cairnStatus struct {
	Nodes []struct {
		ID        uint64
		Name      string
		Reachable bool
	}
	Ranges []struct {
		Keyspace string
		Replicas []struct {
			Node uint64
			Role string
		}
	}
}

// installCairn builds the programs and the fencing module.
func installCairn(ctx context.Context, dir string) error {
	if _, err := output(ctx, "env", "CGO_ENABLED=0", "go", "build", "-C", "../..", "-trimpath", "-o", dir, "./cmd/cairn", "./cmd/cairn-postgres"); err != nil {
		return err
	}
	_, err := output(ctx, filepath.Join(dir, "cairn-postgres"), "install-module", "--output", filepath.Join(dir, "cairn.so"))
	return err
}

func newCairn(c *cluster, forMetadata bool) manager {
	if forMetadata {
		return &cairn{c, servers + 3}
	}
	return &cairn{c, servers}
}

func (m *cairn) machines() int { return m.size }

func (m *cairn) dataDir(i int) string { return m.path(i, "pg/0/data") }

func (m *cairn) installed(name string) string { return filepath.Join(filepath.Dir(m.dir), name) }

func (m *cairn) endpoint(i int) string { return m.Address(i) + ":7400" }

func (m *cairn) create(ctx context.Context) error {
	for i := range servers {
		config := fmt.Sprintf(agentConfig, m.path(i, ""), m.Address(i), m.installed("cairn.so"))
		if err := os.WriteFile(m.path(i, "postgres.yaml"), []byte(config), 0o644); err != nil {
			return err
		}
		if err := os.WriteFile(m.path(i, "password"), []byte("bench"), 0o600); err != nil {
			return err
		}
		if _, err := output(ctx, "chown", "postgres:", m.path(i, "password")); err != nil {
			return err
		}
	}
	for i := range m.size {
		if err := m.boot(i); err != nil {
			return err
		}
	}
	commands := [][]string{{"shard-group", "create", "pg", "--storage", "postgres"}}
	if m.size > servers {
		for _, keyspace := range ownKeyspaces() {
			commands = append(commands, []string{"policy", "set", "--keyspace", keyspace, "constraints=+role=metadata:3"})
		}
	}
	for _, args := range commands {
		if err := poll(ctx, "the nodes", func(ctx context.Context) error { return m.command(ctx, nil, args...) }); err != nil {
			return err
		}
	}
	return nil
}

func ownKeyspaces() []string { return []string{"root", "meta", "sys"} }

func (m *cairn) boot(i int) error {
	command := []string{
		m.installed("cairn"), "start", "--insecure", "--name", machineName(i), "--store", m.path(i, "cairn"), "--listen", m.endpoint(i),
		"--join", m.endpoint(0) + "," + m.endpoint(1) + "," + m.endpoint(2),
	}
	if i < servers {
		command = append(command, "--bootstrap-expect", "3", "--postgres", m.path(i, "postgres.yaml"))
	} else {
		command = append(command, "--locality", "role=metadata")
	}
	return m.spawn(i, "cairn.log", command...)
}

func (m *cairn) roles(ctx context.Context) (r roles, err error) {
	var shard struct {
		Members []struct {
			Node        uint64
			Role, State string
		}
	}
	if err := m.command(ctx, &shard, "shard", "show", "pg/0"); err != nil {
		return r, err
	}
	inState := map[string][]uint64{}
	for _, c := range shard.Members {
		if c.Role == "voter" {
			inState[c.State] = append(inState[c.State], c.Node)
		}
	}
	if len(inState["leading"]) != 1 || len(inState["caught up"]) != servers-1 {
		return r, fmt.Errorf("the copies are %v", shard.Members)
	}
	machines, err := m.checkNodes(ctx)
	r.primary = machines[inState["leading"][0]]
	r.successor = (r.primary + 1) % servers
	return r, err
}

// checkNodes returns the machine of each node. It returns an error unless all are reachable, and those without PostgreSQL, if any, are a majority of each
// of Cairn's own ranges.
func (m *cairn) checkNodes(ctx context.Context) (machines map[uint64]int, err error) {
	var status cairnStatus
	if err := m.command(ctx, &status, "status", "--ranges"); err != nil {
		return nil, err
	}
	machines = map[uint64]int{}
	for i := range m.size {
		for _, n := range status.Nodes {
			if n.Name == machineName(i) && n.Reachable {
				machines[n.ID] = i
			}
		}
	}
	if len(machines) != m.size {
		return nil, fmt.Errorf("the nodes are %v", status.Nodes)
	}
	placed := map[string]bool{}
	for _, r := range status.Ranges {
		voters, apart := 0, 0
		for _, replica := range r.Replicas {
			if replica.Role == "voter" {
				if voters++; machines[replica.Node] >= servers {
					apart++
				}
			}
		}
		placed[r.Keyspace] = voters >= servers && voters == len(r.Replicas) && (m.size == servers || 2*apart > voters)
	}
	if slices.ContainsFunc(ownKeyspaces(), func(keyspace string) bool { return !placed[keyspace] }) {
		return nil, fmt.Errorf("the ranges are %v", status.Ranges)
	}
	return machines, nil
}

func (m *cairn) switchOver(ctx context.Context, r roles) error {
	return m.command(ctx, nil, "shard", "transfer", "pg/0", "--to", machineName(r.successor))
}

func (m *cairn) metadataMajority() []int { return []int{servers, servers + 1, servers + 2} }

// command runs a command of the CLI, and decodes its output into result unless that is nil.
func (m *cairn) command(ctx context.Context, result any, args ...string) error {
	out, err := output(ctx, m.installed("cairn"), append(args, "--host", m.endpoint(0), "-o", "json")...)
	if err != nil || result == nil {
		return err
	}
	return json.Unmarshal(out, result)
}

// output runs a program, and returns its standard output.
func output(ctx context.Context, program string, args ...string) ([]byte, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s %s: %w: %s", filepath.Base(program), strings.Join(args, " "), err, bytes.TrimSpace(stderr.Bytes()))
	}
	return out, nil
}
