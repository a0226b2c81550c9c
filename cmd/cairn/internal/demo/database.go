package demo

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/await"
	"github.com/cairndb/cairn/internal/freeport"
)

const (
	groupName = "demo"
	// replaceAfter starts a repair while the user watches. A reboot would copy data too, so it suits only a demo.
	replaceAfter = "replace_after=3s"
	// repairPolicy also turns off the trials, with which Cairn would start if one of a zone's few nodes fails.
	repairPolicy = replaceAfter + " failed_share=100%"
)

var zones = []string{"a", "b", "c"}

// Runner executes a command line of cairn in this process, and returns its exit code.
type Runner func(ctx context.Context, e cli.Env, args []string) int

// embedded is a database whose processes embed their nodes. Its program must accept the same arguments as shardkv.
type embedded struct {
	*database
	cairn Runner
}

// runEmbedded starts count processes of a program in three zones, and calls run.
func runEmbedded(
	ctx context.Context, out io.Writer, program string, count int, cairn Runner,
	run func(context.Context, *embedded) error,
) error {
	d, err := newDatabase(program, count)
	if err != nil {
		return fmt.Errorf("demo: %w", err)
	}
	d.group, d.args, d.network = groupName, serveArgs, newNetwork(d.zonesOfProcesses)
	for i, p := range d.processes {
		if err := p.placeIn(zones[i%len(zones)]); err != nil {
			return errors.Join(fmt.Errorf("demo: %w", err), os.RemoveAll(d.dir))
		}
	}
	err = d.runProcesses(ctx, func(ctx context.Context) error { return run(ctx, &embedded{d, cairn}) })
	return errors.Join(err, d.remove(out))
}

// placeIn puts a process into a zone, behind the relays of the network.
func (p *process) placeIn(zone string) error {
	free, err := freeport.Reserve(3)
	if err != nil {
		return err
	}
	p.Zone, p.Endpoint = zone, free[0]
	p.Behind = map[string]string{p.Endpoint: free[1], p.Address: free[2]}
	return nil
}

func serveArgs(p *process) []string {
	return []string{
		"serve", "--name", p.Name, "--dir", p.Dir, "--group", groupName, "--locality", "zone=" + p.Zone,
		"--listen", p.Behind[p.Endpoint], "--advertise", p.Endpoint,
		"--cairn", p.Behind[p.Address], "--cairn-advertise", p.Address, "--join", strings.Join(p.Join, ","),
	}
}

// add starts another process. If zone is empty, it chooses the zone that has the fewest processes.
func (d *database) add(zone string) (process, error) {
	living := d.list(func(p process) bool { return !p.state.isDead })
	if len(living) >= maxNodes {
		return process{}, fmt.Errorf("the demo runs at most %d nodes: first run cairn demo kill --for-good", maxNodes)
	}
	sizes := map[string]int{}
	for _, p := range living {
		sizes[p.Zone]++
	}
	zone = cmp.Or(zone, slices.MinFunc(zones, func(a, b string) int { return sizes[a] - sizes[b] }))
	d.mu.Lock()
	defer d.mu.Unlock()
	address, err := freeport.Reserve(1)
	if err != nil {
		return process{}, err
	}
	p := d.nextProcess(address[0], addressesOf(living))
	if err := p.placeIn(zone); err != nil {
		return process{}, err
	}
	d.processes = append(d.processes, p)
	d.keep(p)
	return *p, nil
}

// createShards creates the group once the nodes have joined, and waits until the cluster keeps its promises.
func (d *embedded) createShards(ctx context.Context, group *metapb.ShardGroup) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	nodes, copies := len(d.list(anyProcess)), uint32(3)
	if nodes < 3 {
		copies = 1
	}
	req := &clusterpb.CreateKeyspaceRequest{
		Name:       groupName,
		ShardGroup: group,
		Placement:  &metapb.PlacementPolicy{Replicas: copies},
	}
	// Cairn's own ranges start with one replica. They need more to survive cairn demo kill.
	err := retryEvery(ctx, observeInterval, func() error {
		p, err := d.observe(ctx)
		return cmp.Or(err, p.checkMembers(nodes), p.checkKept())
	})
	if err != nil {
		return err
	}
	err = retryCall(ctx, d.host(), func(cl clusterpb.ClusterClient) error {
		if _, err := cl.CreateKeyspace(ctx, req); status.Code(err) != codes.AlreadyExists {
			return err
		}
		return nil
	})
	if err != nil {
		return err
	}
	if err := d.retryCommand(ctx, io.Discard, strings.Fields("policy set "+repairPolicy)...); err != nil {
		return err
	}
	return retryEvery(ctx, observeInterval, func() error {
		p, err := d.observe(ctx)
		return cmp.Or(err, p.checkLeaders(), p.checkKept())
	})
}

// retryCommand repeats a command of cairn until it succeeds or ctx ends.
func (d *embedded) retryCommand(ctx context.Context, out io.Writer, args ...string) error {
	return retry(ctx, func() error { return d.command(ctx, out, args...) })
}

// command runs a command of cairn on a reachable node. The command does not see the user's variables, which may
// describe another cluster.
func (d *embedded) command(ctx context.Context, out io.Writer, args ...string) error {
	var stderr strings.Builder
	e := cli.Env{Out: out, Err: &stderr, Getenv: func(string) string { return "" }}
	if d.cairn(ctx, e, slices.Concat(args, []string{"--host", d.host()})) != cli.ExitOK {
		return errors.New(strings.TrimSpace(stderr.String()))
	}
	return nil
}

// retryCall repeats a call to a node until it succeeds or ctx ends.
func retryCall(ctx context.Context, host string, f func(clusterpb.ClusterClient) error) error {
	return retry(ctx, func() error { return call(host, f) })
}

func call(host string, f func(clusterpb.ClusterClient) error) error {
	conn, err := (&cli.Host{Address: host}).Dial()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	return f(clusterpb.NewClusterClient(conn))
}

// retry repeats a function until it succeeds or ctx ends. It then returns the last error that ctx has not caused.
func retry(ctx context.Context, try func() error) error { return retryEvery(ctx, pollInterval, try) }

func retryEvery(ctx context.Context, interval time.Duration, try func() error) error {
	var last error
	stopped := await.Loop{Interval: interval}.Until(ctx, func(context.Context) (bool, error) {
		err := try()
		if deadline, ok := ctx.Deadline(); ctx.Err() == nil && (!ok || time.Now().Before(deadline)) {
			last = err
		}
		return err == nil, nil
	})
	if stopped == nil {
		return nil
	}
	return cmp.Or(last, stopped)
}
