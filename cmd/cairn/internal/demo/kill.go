package demo

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
)

func newKill(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "kill [NAME]",
		Short: "Kill a process of the demo's database",
		Long: `Kill a process of the database that cairn demo --database runs, as kill -9 does, and wait until all
shards have a leader again. The demo restarts the process after ` + restartDelay.String() +
			". With cairn demo NAME, the process is a node.",
		Example: `  cairn demo kill --busiest
  cairn demo kill demo2`,
		Args: cobra.MaximumNArgs(1),
		ValidArgsFunction: func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
			return processNames(runningProcesses()), cobra.ShellCompDirectiveNoFileComp
		},
	}
	busiest := c.Flags().Bool("busiest", false, "kill the process that leads the most shards")
	c.RunE = func(c *cobra.Command, args []string) error {
		if *busiest == (len(args) == 1) {
			return cli.UsageErrorf("give either a name or --busiest")
		}
		ctx, cancel := context.WithTimeout(c.Context(), cli.ChangeTimeout)
		defer cancel()
		return killProcess(ctx, e, strings.Join(args, ""))
	}
	return c
}

// killProcess kills the process with the given name. If name is empty, it kills the process that leads the most
// shards.
func killProcess(ctx context.Context, e cli.Env, name string) error {
	running := runningProcesses()
	if len(running) == 0 {
		return errors.New("no demo with a database is running on this machine: start one with make demo")
	}
	shardsLed, total := map[string]uint32{}, uint32(0)
	countLeaders := func(cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: running[0].Group})
		for _, a := range resp.GetGroup().GetAgents() {
			shardsLed[a.Endpoint] = a.Leaders
		}
		total = resp.GetGroup().GetShards()
		return err
	}
	if err := retryCall(ctx, running[0].Host, countLeaders); err != nil {
		return err
	}
	chosen := slices.Index(processNames(running), name)
	for i, p := range running {
		// On a tie, choose the later process, because commands connect to the first one by default.
		if name == "" && (chosen < 0 || shardsLed[p.Endpoint] >= shardsLed[running[chosen].Endpoint]) {
			chosen = i
		}
	}
	if chosen < 0 {
		return fmt.Errorf("no process %q is running (running: %s)", name, strings.Join(processNames(running), ", "))
	}
	victim, killedAt := running[chosen], time.Now()
	if err := platform.Kill(victim.PID); err != nil {
		return fmt.Errorf("kill %s (process %d): %w", victim.Name, victim.PID, err)
	}
	fmt.Fprintf(e.Out, "killed %s (process %d), which led %d of %d shards\n",
		victim.Name, victim.PID, shardsLed[victim.Endpoint], total)
	running = slices.Delete(running, chosen, chosen+1)
	if len(running) < 2 {
		_, err := fmt.Fprintf(e.Out,
			"no majority is left: the shards are unavailable until the processes restart, within %s\n",
			restartDelay)
		return err
	}
	if err := awaitLeaders(ctx, running[0].Host, victim.Group); err != nil {
		return err
	}
	cairn, _ := commandPaths(os.Args[0])
	_, err := fmt.Fprintf(e.Out,
		"all shards have a leader again after %s; %s restarts in %s\nsee what happened: "+
			"%s events --since 1m --host %s\n",
		time.Since(killedAt).Round(10*time.Millisecond), victim.Name, restartDelay, cairn, running[0].Host)
	return err
}
