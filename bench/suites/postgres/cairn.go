package postgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/suite"
)

const agentConfig = `group: pg
directory: %[1]s/pg
listen: %[2]s:5432
http: %[2]s:8008
password_file: %[1]s/password
module: %[3]s/cairn.so
pg_hba: ["host all postgres 10.0.0.0/8 trust"]
%[4]s`

// cairnManager runs a Cairn node with default settings beside each server. If the metadata is to be lost, three further
// nodes hold three of the five voters of its ranges.
type cairnManager struct {
	*cluster.Cluster
	db       *database
	settings string // further lines of the agents' files
}

func newCairn(db *database) manager {
	return &cairnManager{db: db, settings: "parameters: {shared_buffers: 32MB}\n"}
}

func metadataKeyspaces() []string { return []string{"root", "meta", "sys"} }

// installCairn puts the programs and the fencing module into a directory. build is suite.Build or its like.
func installCairn(ctx context.Context, dir string, build func(context.Context, string) (string, error)) error {
	server, serverErr := build(ctx, suite.Cairn)
	agent, agentErr := build(ctx, "cairn-postgres")
	if err := errors.Join(serverErr, agentErr, os.MkdirAll(dir, 0o755), os.Chmod(dir, 0o755)); err != nil {
		return err
	}
	return errors.Join(
		cluster.Run(ctx, "cp", server, agent, dir),
		cluster.Run(ctx, agent, "install-module", "--output", filepath.Join(dir, "cairn.so")),
	)
}

func (m *cairnManager) start(ctx context.Context) (err error) {
	installDir := filepath.Dir(m.db.dir)
	m.Cluster, err = cluster.Start(ctx, cluster.Config{
		Name:     suite.Cairn,
		Dir:      m.db.dir,
		System:   cluster.Cairn{Binary: filepath.Join(installDir, "cairn")},
		Machines: m.db.machines[:servers],
		SetUp:    func(node *cluster.Node) error { return m.setUp(ctx, node, installDir) },
	})
	if err != nil {
		return err
	}
	commands := [][]string{{"shard-group", "create", "pg", "--storage", "postgres"}}
	if m.db.name == cairnAsync {
		commands[0] = append(commands[0], "--replication", "async")
	}
	if m.db.losesMetadata {
		for _, machine := range m.db.machines[servers:] {
			if err := m.Add(machine); err != nil {
				return err
			}
		}
		for _, name := range metadataKeyspaces() {
			commands = append(commands, []string{"policy", "set", name, "constraints=+role=metadata:3", "--yes"})
		}
	}
	for _, args := range commands {
		if err := poll(ctx, func(ctx context.Context) error { return m.CLI(ctx, nil, args...) }); err != nil {
			return err
		}
	}
	return nil
}

func (m *cairnManager) setUp(ctx context.Context, node *cluster.Node, installDir string) error {
	if slices.Index(m.db.machines, node.Machine) >= servers {
		node.Flags = []string{"--locality", "role=metadata"}
		return nil
	}
	if err := m.db.mountVolume(slices.Index(m.db.machines, node.Machine)); err != nil {
		return err
	}
	configFile, passwordFile := filepath.Join(node.Dir, "postgres.yaml"), filepath.Join(node.Dir, "password")
	node.Flags = []string{"--agent", "program=cairn-postgres,file=" + configFile}
	config := fmt.Appendf(nil, agentConfig, node.Dir, node.Machine.IP, installDir, m.settings)
	return errors.Join(
		os.WriteFile(configFile, config, 0o644),
		os.WriteFile(passwordFile, []byte("bench"), 0o600),
		cluster.Run(ctx, "chown", "postgres:", passwordFile),
	)
}

func (m *cairnManager) boot(i int) error               { return m.Restart(m.Nodes[i]) }
func (m *cairnManager) process(i int) *cluster.Process { return m.Nodes[i].Process }
func (m *cairnManager) dataDir(i int) string           { return m.db.path(i, "pg/0/data") }

func (m *cairnManager) metadataMajority() (*cluster.Cluster, []*cluster.Node) {
	return m.Cluster, m.Nodes[servers:]
}

func (m *cairnManager) switchOver(ctx context.Context, current roles) error {
	return m.CLI(ctx, nil, "shard", "transfer", "pg/0", "--to", machineName(current.successor))
}

func (m *cairnManager) roles(ctx context.Context) (roles, error) {
	var view struct {
		Members []struct {
			Node        uint64
			Role, State string
		}
	}
	if err := m.CLI(ctx, &view, "shard", "show", "pg/0"); err != nil {
		return roles{}, err
	}
	votersByState := map[string][]uint64{}
	for _, member := range view.Members {
		if member.Role == "voter" {
			votersByState[member.State] = append(votersByState[member.State], member.Node)
		}
	}
	if len(votersByState["leading"]) != 1 || len(votersByState["caught up"]) != servers-1 {
		return roles{}, fmt.Errorf("got copies %v, want one to lead and the others to have caught up", view.Members)
	}
	machineOf, err := m.checkNodes(ctx)
	primary := machineOf[votersByState["leading"][0]]
	return roles{primary: primary, successor: (primary + 1) % servers}, err
}

// checkNodes returns the machine of each node ID. It fails unless all nodes are reachable and the metadata is in place.
func (m *cairnManager) checkNodes(ctx context.Context) (map[uint64]int, error) {
	var status cluster.Status
	if err := m.CLI(ctx, &status, "status", "--ranges"); err != nil {
		return nil, err
	}
	machineOf := map[uint64]int{}
	for _, node := range status.Nodes {
		if node.Reachable {
			machineOf[node.ID] = slices.IndexFunc(m.Nodes, func(n *cluster.Node) bool { return n.Name == node.Name })
		}
	}
	if len(machineOf) != len(m.Nodes) {
		return nil, fmt.Errorf("got nodes %v, want %d that are reachable", status.Nodes, len(m.Nodes))
	}
	inPlace := map[string]bool{}
	for _, r := range status.Ranges {
		voters := len(r.Voters())
		dedicatedVoters := len(slices.DeleteFunc(r.Voters(), func(id uint64) bool { return machineOf[id] < servers }))
		isStable := voters >= servers && voters == len(r.Replicas)
		inPlace[r.Keyspace] = isStable && (!m.db.losesMetadata || dedicatedVoters > voters/2)
	}
	if slices.ContainsFunc(metadataKeyspaces(), func(name string) bool { return !inPlace[name] }) {
		return nil, fmt.Errorf("the replicas of the metadata are not in place yet: %v", status.Ranges)
	}
	return machineOf, nil
}
