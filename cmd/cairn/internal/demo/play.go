package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

// This file has the commands with which the user disturbs a running demo, and the demo's side of them.

func newAdd(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "add",
		Short: "Add a node to the demo's database",
		Long: `Start another process of the database that cairn demo --database runs, and wait until its node has
joined the cluster. Cairn then moves copies and leaders to it.`,
		Example: `  cairn demo add
  cairn demo add --zone b`,
		Args: cobra.NoArgs,
	}
	zone := c.Flags().String("zone", "", "put the node into `ZONE`: a, b or c (default: the one with the fewest nodes)")
	cli.CompleteValues(c, "zone", zones...)
	c.RunE = func(c *cobra.Command, _ []string) error {
		if err := checkZone(*zone); err != nil && c.Flags().Changed("zone") {
			return err
		}
		return send(c.Context(), request{Command: "add", Zone: *zone}, e.Out)
	}
	return c
}

func newKill(e cli.Env) *cobra.Command {
	c := &cobra.Command{
		Use:   "kill [NAME]",
		Short: "Kill a process of the demo's database",
		Long: `Kill a process of the database that cairn demo --database runs, as kill -9 does, and wait until all
shards have a leader again. The demo restarts the process after ` + restartDelay.String() +
			", unless you give --for-good. With cairn demo NAME, the process is a node.",
		Example: `  cairn demo kill
  cairn demo kill --for-good
  cairn demo kill demo2`,
		Args: cobra.MaximumNArgs(1),
		ValidArgsFunction: func(c *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
			ctx, cancel := context.WithTimeout(c.Context(), cli.DirectoryTimeout)
			defer cancel()
			var names strings.Builder
			_ = send(ctx, request{Command: "names"}, &names) // without a demo, there is nothing to complete
			return strings.Fields(names.String()), cobra.ShellCompDirectiveNoFileComp
		},
	}
	busiest := c.Flags().Bool("busiest", false, "kill the process that leads the most shards, which is the default")
	forGood := c.Flags().Bool("for-good", false, "never restart the process, so that Cairn has to rebuild its copies")
	c.RunE = func(c *cobra.Command, args []string) error {
		if *busiest && len(args) == 1 {
			return cli.UsageErrorf("give a name or --busiest, but not both")
		}
		return send(c.Context(), request{Command: "kill", Node: strings.Join(args, ""), ForGood: *forGood}, e.Out)
	}
	return c
}

func newCut(e cli.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "cut ZONE",
		Short: "Cut a zone of the demo off from the network",
		Long: `Cut the zone a, b or c of cairn demo --database off from the other zones and from all clients, and wait
until all shards have a leader again. The processes of the zone keep running, and still reach each other. No data of
Cairn or of the database crosses the cut until cairn demo heal.

The command needs Linux, but no privileges, because the demo relays all connections between its processes. A relay holds
the data but still accepts connections, so cairn status describes the nodes as it would describe paused ones.`,
		Example:           "  cairn demo cut c",
		Args:              cobra.ExactArgs(1),
		ValidArgsFunction: cobra.FixedCompletions(zones, cobra.ShellCompDirectiveNoFileComp),
		RunE: func(c *cobra.Command, args []string) error {
			if err := checkZone(args[0]); err != nil {
				return err
			}
			return send(c.Context(), request{Command: "cut", Zone: args[0]}, e.Out)
		},
	}
}

func newHeal(e cli.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "heal",
		Short:   "Reconnect the zones of the demo",
		Long:    "Reconnect all zones that cairn demo cut has cut off.",
		Example: "  cairn demo heal",
		Args:    cobra.NoArgs,
		RunE:    func(c *cobra.Command, _ []string) error { return send(c.Context(), request{Command: "heal"}, e.Out) },
	}
}

func checkZone(zone string) error {
	if !slices.Contains(zones, zone) {
		return cli.UsageErrorf("unknown zone %q (valid zones: %s)", zone, strings.Join(zones, ", "))
	}
	return nil
}

// execute runs a request in the demo's process.
func (d *database) execute(ctx context.Context, req request, out io.Writer) error {
	switch {
	case req.Command == "names":
		_, err := fmt.Fprintln(out, strings.Join(namesOf(d.list(isRunning)), " "))
		return err
	case req.Command == "kill" && (!req.ForGood || d.network != nil):
		return d.executeKill(ctx, req, out)
	case d.network == nil:
		return errors.New("this demo has three fixed nodes without zones, so it can only kill and restart them: " +
			"to add, lose or cut off nodes, start make demo instead")
	case req.Command == "add":
		return d.executeAdd(ctx, req.Zone, out)
	case req.Command == "cut":
		return d.executeCut(ctx, req.Zone, out)
	case req.Command == "heal":
		d.network.heal()
		fmt.Fprintln(out, "all zones are connected")
		return d.suggest(out, "wait until their copies have caught up", "status --wait")
	}
	return fmt.Errorf("the demo does not know the command %q: use the cairn that has started it", req.Command)
}

func (d *database) executeAdd(ctx context.Context, zone string, out io.Writer) error {
	added, err := d.add(zone)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "started %s in zone %s, at %s\n", added.Name, added.Zone, added.Address)
	if d.isCut(added.Zone) {
		return d.suggest(out, "its zone is cut off, so it can join only after", "demo heal")
	}
	err = retryEvery(ctx, observeInterval, func() error {
		p, err := d.observe(ctx)
		if err == nil && !p.members[added.Name] {
			return fmt.Errorf("%s has not joined the cluster yet", added.Name)
		}
		return err
	})
	if err != nil {
		return err
	}
	return d.suggest(out, "it has joined; see its copies arrive", "shard-group show "+d.group)
}

func (d *database) executeKill(ctx context.Context, req request, out io.Writer) error {
	running := d.list(isRunning)
	led, total, err := d.countLeaders(ctx)
	if err != nil && req.Node == "" {
		return err
	}
	chosen := slices.Index(namesOf(running), req.Node)
	for i, p := range running {
		// On a tie, choose the later process, because commands connect to the first one by default.
		if req.Node == "" && (chosen < 0 || led[p.Endpoint] >= led[running[chosen].Endpoint]) {
			chosen = i
		}
	}
	if chosen < 0 {
		return fmt.Errorf("no process %q is running (running: %s)", req.Node, strings.Join(namesOf(running), ", "))
	}
	victim := running[chosen]
	if err := d.kill(victim.Name, req.ForGood); err != nil {
		return err
	}
	fate := "it restarts in " + restartDelay.String()
	if req.ForGood {
		fate = "it will not return"
	}
	fmt.Fprintf(out, "killed %s (process %d), which led %d of %d shards; %s\n",
		victim.Name, victim.state.pid, led[victim.Endpoint], total, fate)
	d.reportFailover(ctx, out)
	if req.ForGood {
		return d.suggest(out, "follow the repair, which starts within seconds", "status --wait")
	}
	return d.suggest(out, "see what happened", "events --since 1m")
}

func (d *database) executeCut(ctx context.Context, zone string, out io.Writer) error {
	inZone := d.list(func(p process) bool { return p.Zone == zone && !p.state.isDead })
	if len(inZone) == 0 {
		return fmt.Errorf("zone %s has no nodes: add one with cairn demo add --zone %[1]s", zone)
	}
	if err := d.network.cutOff(zone); err != nil {
		return fmt.Errorf("cut off zone %s: %w", zone, err)
	}
	fmt.Fprintf(out, "cut off zone %s, with %s\n", zone, strings.Join(namesOf(inZone), ", "))
	d.reportFailover(ctx, out)
	return d.suggest(out, "reconnect the zone", "demo heal")
}

// reportFailover waits until each shard has a leader that clients can reach, and prints the outcome.
func (d *database) reportFailover(ctx context.Context, out io.Writer) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, failoverTimeout)
	defer cancel()
	err := retry(ctx, func() error {
		led, leaderless, err := d.countLeaders(ctx)
		for _, p := range d.list(d.isReachable) {
			leaderless -= led[p.Endpoint]
		}
		if leaderless > 0 {
			return errors.New(cli.Plural(leaderless, "shard has", "shards have") + " no leader")
		}
		return err
	})
	switch {
	case err != nil:
		fmt.Fprintf(out, "after %s, %v: a shard needs a majority of its copies\n", failoverTimeout, err)
	case slices.ContainsFunc(zones, d.isCut): // each poll has waited for the silent nodes, so the time says little
		fmt.Fprintln(out, "all shards have a leader again")
	default:
		fmt.Fprintf(out, "all shards have a leader again after %s\n", time.Since(began).Round(10*time.Millisecond))
	}
	if first := d.list(anyProcess)[0]; d.network != nil && d.host() != first.Host {
		fmt.Fprintf(out, "%s does not answer, so open the console at http://%s/\n", first.Name, d.host())
	}
}

// countLeaders returns the number of shards that the database at each endpoint leads, and the number of all shards.
func (d *database) countLeaders(ctx context.Context) (led map[string]int, total int, _ error) {
	led = map[string]int{}
	err := call(d.host(), func(cl clusterpb.ClusterClient) error {
		resp, err := cl.ListShards(ctx, &clusterpb.ListShardsRequest{Group: d.group})
		for _, a := range resp.GetGroup().GetAgents() {
			led[a.Endpoint] = int(a.Leaders)
		}
		total = int(resp.GetGroup().GetShards())
		return err
	})
	return led, total, err
}

// suggest prints a command of cairn that the user can paste.
func (d *database) suggest(out io.Writer, purpose, command string) error {
	cairn, _ := commandPaths(os.Args[0])
	if !strings.HasPrefix(command, "demo ") {
		command += hostFlag(d.host())
	}
	_, err := fmt.Fprintf(out, "%s: %s %s\n", purpose, cairn, command)
	return err
}
