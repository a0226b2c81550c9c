package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/platform"
)

// demoProcess is an entry of demoFile.
type demoProcess struct {
	Name, Dir string
	Address   string // where the Cairn node listens
	Endpoint  string // where the database listens
	PID       int
}

// demoFile returns the path of the file that lists the processes of the user's latest demo.
func demoFile() string {
	return filepath.Join(os.TempDir(), fmt.Sprintf("cairn-demo-%d.json", os.Getuid()))
}

func newDemoKill(e env) *cobra.Command {
	c := &cobra.Command{
		Use:   "kill [NAME]",
		Short: "Kill a process of the demo's database",
		Long: `Kill a process of the database that cairn demo --database runs, as kill -9 does, and wait until all
shards have a leader again. The demo restarts the process after ` + demoRestartDelay.String() + ".",
		Example: `  cairn demo kill --busiest
  cairn demo kill demo2`,
		Args: cobra.MaximumNArgs(1),
		ValidArgsFunction: func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
			return demoNames(runningDemo()), cobra.ShellCompDirectiveNoFileComp
		},
	}
	busiest := c.Flags().Bool("busiest", false, "kill the process that leads the most shards")
	c.RunE = func(c *cobra.Command, args []string) error {
		if *busiest == (len(args) == 1) {
			return usageErrorf("give either a name or --busiest")
		}
		ctx, cancel := context.WithTimeout(c.Context(), changeTimeout)
		defer cancel()
		return killDemoProcess(ctx, e, strings.Join(args, ""))
	}
	return c
}

// killDemoProcess kills the process with the given name. If name is empty, it kills the process that leads the most
// shards.
func killDemoProcess(ctx context.Context, e env, name string) error {
	running := runningDemo()
	if len(running) == 0 {
		return errors.New("no demo with a database is running on this machine: start one with make demo")
	}
	shardsLed, total := map[string]uint32{}, uint32(0)
	countLeaders := func(cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: demoGroup})
		for _, a := range resp.GetGroup().GetAgents() {
			shardsLed[a.Endpoint] = a.Leaders
		}
		total = resp.GetGroup().GetShards()
		return err
	}
	if err := retryDemo(ctx, running[0].Address, countLeaders); err != nil {
		return err
	}
	chosen := slices.Index(demoNames(running), name)
	for i, p := range running {
		// On a tie, choose the later process, because commands connect to the first one by default.
		if name == "" && (chosen < 0 || shardsLed[p.Endpoint] >= shardsLed[running[chosen].Endpoint]) {
			chosen = i
		}
	}
	if chosen < 0 {
		return fmt.Errorf("no process %q is running (running: %s)", name, strings.Join(demoNames(running), ", "))
	}
	victim, killedAt := running[chosen], time.Now()
	if err := platform.Kill(victim.PID); err != nil {
		return fmt.Errorf("kill %s (process %d): %w", victim.Name, victim.PID, err)
	}
	fmt.Fprintf(e.out, "killed %s (process %d), which led %d of %d shards\n",
		victim.Name, victim.PID, shardsLed[victim.Endpoint], total)
	running = slices.Delete(running, chosen, chosen+1)
	if len(running) < 2 {
		_, err := fmt.Fprintf(e.out,
			"no majority is left: the shards are unavailable until the processes restart, within %s\n",
			demoRestartDelay)
		return err
	}
	if err := awaitLeaders(ctx, running[0].Address); err != nil {
		return err
	}
	cairn, _ := commandPaths(os.Args[0])
	_, err := fmt.Fprintf(e.out,
		"all shards have a leader again after %s; %s restarts in %s\nsee what happened: "+
			"%s events --since 1m --host %s\n",
		time.Since(killedAt).Round(10*time.Millisecond), victim.Name, demoRestartDelay, cairn, running[0].Address)
	return err
}

// runningDemo returns the demo's live processes. It checks their command lines, because a demo that was killed leaves
// demoFile behind, and the process IDs in it may now belong to other programs.
func runningDemo() (all []demoProcess) {
	if raw, err := os.ReadFile(demoFile()); err != nil || json.Unmarshal(raw, &all) != nil {
		return nil
	}
	return slices.DeleteFunc(all, func(p demoProcess) bool {
		args, err := platform.CommandLine(p.PID)
		return err != nil || !strings.Contains(string(args), "\x00--dir\x00"+p.Dir+"\x00")
	})
}

func demoNames(all []demoProcess) (names []string) {
	for _, p := range all {
		names = append(names, p.Name)
	}
	return names
}

// awaitLeaders polls the status of the demo's shard group until every shard has a leader.
func awaitLeaders(ctx context.Context, address string) error {
	return retryDemo(ctx, address, func(cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: demoGroup})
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

// retryDemo repeats a call to a node until it succeeds or ctx ends.
func retryDemo(ctx context.Context, address string, call func(clusterpb.ClusterClient) error) error {
	conn, err := (&hostFlag{address: address}).dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return retry(ctx, func() error { return call(clusterpb.NewClusterClient(conn)) })
}

// retry repeats a function until it succeeds or ctx ends, and returns its last result.
func retry(ctx context.Context, try func() error) error {
	for {
		err := try()
		if err == nil {
			return nil
		}
		select {
		case <-time.After(demoPollInterval):
		case <-ctx.Done():
			return err
		}
	}
}
