package shards

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/internal/freeport"
)

const (
	nodeCommand  = "shards-node"
	joiningNodes = 3
)

// topology is the configuration that all nodes share. Nodes are numbered from 0.
type topology struct {
	InitialNodes      int // joiningNodes more may join
	ShardCount        int
	ManagerAddresses  []string // of the Cairn node or the controller in each process
	DatabaseAddresses []string
	EtcdEndpoints     []string      // empty with Cairn
	SupportDuration   time.Duration // 0 for the default
}

func newTopology(nodes, shards int) (topology, error) {
	managers, managersErr := freeport.Reserve(nodes + joiningNodes)
	databases, databasesErr := freeport.Reserve(nodes + joiningNodes)
	t := topology{InitialNodes: nodes, ShardCount: shards, ManagerAddresses: managers, DatabaseAddresses: databases}
	return t, errors.Join(managersErr, databasesErr)
}

func nodeName(node int) string { return fmt.Sprint("db", node) }

// NodeCommand returns the hidden command with which the suite runs a node of the database.
func NodeCommand() *cobra.Command {
	return &cobra.Command{
		Use:    nodeCommand + " NODE TOPOLOGY",
		Hidden: true,
		Args:   cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			var t topology
			node, err := strconv.Atoi(args[0])
			if err := errors.Join(err, json.Unmarshal([]byte(args[1]), &t)); err != nil {
				return err
			}
			return t.runNode(cmd.Context(), node)
		},
	}
}

// runNode runs a node in the current directory until the process is killed.
func (t topology) runNode(ctx context.Context, node int) error {
	db, err := shardkv.Open("data")
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", t.DatabaseAddresses[node])
	if err != nil {
		return err
	}
	go func() { log.Fatal(db.Serve(listener)) }()
	if len(t.EtcdEndpoints) > 0 {
		return t.runController(ctx, node, observedDB{db})
	}
	embedded, err := cairn.Start(ctx, cairn.Config{
		SupportDuration: t.SupportDuration,

		Store:  "cairn",
		Name:   nodeName(node),
		Listen: t.ManagerAddresses[node],
		Join:   t.ManagerAddresses[:t.InitialNodes],
		Logger: slog.Default(),
		Shards: []cairn.ShardGroup{{Name: shardGroup, Endpoint: t.DatabaseAddresses[node], Storage: observedDB{db}}},
	})
	if err != nil {
		return err
	}
	return <-embedded.Fatal()
}

func (db *database) startNodes() (err error) {
	db.processes = map[int]*cluster.Process{}
	db.timeline.reset()
	for node := range db.InitialNodes {
		err = errors.Join(err, db.startNode(node))
	}
	return err
}

func (db *database) startNode(node int) error {
	config, err := json.Marshal(db.topology)
	if err != nil {
		return err
	}
	cmd := exec.Command(cmp.Or(db.executable, "/proc/self/exe"), nodeCommand, strconv.Itoa(node), string(config))
	cmd.Dir = filepath.Join(db.dir, nodeName(node))
	events, err := cmd.StdoutPipe()
	if err := errors.Join(err, os.MkdirAll(cmd.Dir, 0o755)); err != nil {
		return err
	}
	process, err := cluster.StartProcess(cmd, cmd.Dir+".log")
	if err != nil {
		return err
	}
	db.processes[node] = process
	go db.timeline.read(events)
	return nil
}

func (db *database) kill(node int) {
	db.processes[node].Kill()
	delete(db.processes, node)
}
