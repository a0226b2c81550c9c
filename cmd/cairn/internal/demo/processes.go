package demo

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/platform"
)

const (
	groupName    = "demo"
	shardCount   = 24
	restartDelay = 10 * time.Second      // pause before a killed process restarts
	pollInterval = 20 * time.Millisecond // resolution of the reported failover time
	logTail      = 2000                  // bytes of a failed process's log that are shown
)

// process is an entry of processFile.
type process struct {
	Name, Dir string
	Group     string
	Address   string // where the Cairn node listens
	Host      string // the value of --host for that node
	Endpoint  string // where the database listens
	PID       int
}

// processFile returns the path of the file that lists the processes of the user's latest demo.
func processFile() string {
	return filepath.Join(os.TempDir(), fmt.Sprintf("cairn-demo-%d.json", os.Getuid()))
}

// runningProcesses returns the demo's live processes. It checks their command lines, because a demo that was killed
// leaves processFile behind, and the process IDs in it may now belong to other programs.
func runningProcesses() (all []process) {
	if raw, err := os.ReadFile(processFile()); err != nil || json.Unmarshal(raw, &all) != nil {
		return nil
	}
	return slices.DeleteFunc(all, func(p process) bool {
		args, err := platform.CommandLine(p.PID)
		return err != nil || !strings.Contains(string(args), "\x00"+p.Dir+"\x00")
	})
}

func processNames(all []process) (names []string) {
	for _, p := range all {
		names = append(names, p.Name)
	}
	return names
}

// awaitLeaders polls the status of the demo's shard group until every shard has a leader.
func awaitLeaders(ctx context.Context, address, group string) error {
	return retryCall(ctx, address, func(cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: group})
		leaderless := int(resp.GetGroup().GetShards())
		for _, a := range resp.GetGroup().GetAgents() {
			leaderless -= int(a.Leaders)
		}
		if leaderless > 0 {
			return fmt.Errorf("%d shards have no leader", leaderless)
		}
		return err
	})
}

// retryCall repeats a call to a node until it succeeds or ctx ends.
func retryCall(ctx context.Context, address string, call func(clusterpb.ClusterClient) error) error {
	conn, err := (&cli.Host{Address: address}).Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return retry(ctx, func() error { return call(clusterpb.NewClusterClient(conn)) })
}

// retry repeats a function until it succeeds or ctx ends, and returns its last result.
func retry(ctx context.Context, try func() error) error {
	var last error
	stopped := await.Loop{Interval: pollInterval}.Until(ctx, func(context.Context) (bool, error) {
		last = try()
		return last == nil, nil
	})
	return cmp.Or(last, stopped)
}
