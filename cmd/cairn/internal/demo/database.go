package demo

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/freeport"
	"github.com/cairndb/cairn/internal/platform"
)

// database is a database of several processes, each with an embedded Cairn node.
type database struct {
	program, dir string
	addresses    []string // addresses of the Cairn nodes
	cairn        Runner
	args         func(*process) []string // of program
	token        string                  // makes the cluster secure, unless it is empty

	mu        sync.Mutex // guards the PIDs in processes, and writes to processFile
	processes []process
}

// newDatabase prepares count processes of a program, which must accept the same flags as shardkv.
func newDatabase(program string, count int, cairn Runner) (*database, error) {
	listeners, err := listenForNodes(count)
	if err != nil {
		return nil, err
	}
	d := &database{program: program, cairn: cairn}
	d.args = d.serveArgs
	endpoints, err := freeport.Reserve(count)
	for _, l := range listeners {
		d.addresses = append(d.addresses, l.Addr().String())
		err = errors.Join(err, l.Close()) // frees the port for the database's process
	}
	if err != nil {
		return nil, err
	}
	d.dir, err = os.MkdirTemp("", "cairn-demo-")
	for i, address := range d.addresses {
		name := "demo" + strconv.Itoa(i+1)
		d.processes = append(d.processes, process{
			Name:     name,
			Dir:      filepath.Join(d.dir, name),
			Group:    groupName,
			Address:  address,
			Host:     address,
			Endpoint: endpoints[i],
		})
	}
	return d, err
}

func (d *database) serveArgs(p *process) []string {
	return []string{
		"serve", "--name", p.Name, "--dir", p.Dir, "--group", p.Group,
		"--listen", p.Endpoint, "--cairn", p.Address, "--join", strings.Join(d.addresses, ","),
	}
}

// keepRunning restarts a process whenever a signal has ended it. It returns when the process fails, or ctx ends.
func (d *database) keepRunning(ctx context.Context, p *process) error {
	for {
		var exit *exec.ExitError
		if err := d.run(ctx, p); err != nil && (!errors.As(err, &exit) || exit.Exited()) {
			log, _ := os.ReadFile(p.Dir + ".log") // the error is useful without it
			return fmt.Errorf("%s failed: %w\n%s", p.Name, err, log[max(0, len(log)-logTail):])
		}
		select {
		case <-time.After(restartDelay):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (d *database) run(ctx context.Context, p *process) error {
	log, err := os.OpenFile(p.Dir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	c := exec.CommandContext(ctx, d.program, d.args(p)...)
	c.Env = append(os.Environ(), cli.TokenEnv+"="+d.token)
	c.Stdout, c.Stderr = log, log
	c.SysProcAttr = platform.DependentChild() // Ctrl-C reaches only this process, which then kills the others
	if err := c.Start(); err != nil {
		return err
	}
	if err := d.setPID(p, c.Process.Pid); err != nil {
		return err
	}
	return c.Wait()
}

// setPID records a process for cairn demo kill.
func (d *database) setPID(p *process, pid int) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	p.PID = pid
	raw, err := json.Marshal(d.processes)
	if err != nil {
		return err
	}
	next := filepath.Join(d.dir, "processes")
	if err := os.WriteFile(next, raw, 0o600); err != nil {
		return err
	}
	return os.Rename(next, processFile())
}

// createShards creates the group once the nodes have joined, and waits until all shards have a leader.
func (d *database) createShards(ctx context.Context, group *metapb.ShardGroup) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	copies := uint32(3)
	if len(d.addresses) < 3 {
		copies = 1
	}
	req := &clusterpb.CreateKeyspaceRequest{
		Name:       groupName,
		ShardGroup: group,
		Placement:  &metapb.PlacementPolicy{Replicas: copies},
	}
	create := func(cl clusterpb.ClusterClient) error {
		if _, err := cl.CreateKeyspace(ctx, req); err != nil && status.Code(err) != codes.AlreadyExists {
			return err
		}
		resp, err := cl.Status(ctx, &clusterpb.StatusRequest{Ranges: true})
		// Cairn's own ranges start with one replica. Wait until they have enough to survive cairn demo kill.
		for _, r := range resp.GetRanges() {
			voters := slices.DeleteFunc(r.Replicas, func(p *clusterpb.ReplicaEntry) bool {
				return p.Role != metapb.ReplicaRole_REPLICA_ROLE_VOTER
			})
			if len(voters) < int(copies) {
				return fmt.Errorf("%s is not replicated yet", cli.RangeName(r.Descriptor_))
			}
		}
		return err
	}
	if err := retryCall(ctx, d.addresses[0], create); err != nil {
		return err
	}
	return awaitLeaders(ctx, d.addresses[0], groupName)
}

func (d *database) printUsage(w io.Writer) error {
	cairn, etcdctl := commandPaths(os.Args[0])
	host, cairnFlag := "", ""
	if d.addresses[0] != cli.DefaultAddress {
		host, cairnFlag = " --host "+d.addresses[0], " --cairn "+d.addresses[0]
	}
	_, err := fmt.Fprintf(w, `A database of %[1]d processes with %[2]d shards is running. Each process has a Cairn node:
  %[3]s
Press Ctrl-C to stop it and delete its data.

Watch it in a browser:
  http://%[12]s/

In a second terminal, list the leaders and start a write load:
  %[4]s shard ls %[5]s%[6]s
  %[7]s load%[8]s

Kill the process that leads the most shards, and watch the others take over. It restarts after %[9]s:
  %[4]s demo kill --busiest

Cairn also serves etcd's API%[13]s:
  export ETCDCTL_ENDPOINTS=%[10]s
  %[11]s put greeting hello
  %[11]s member list -w table

To watch shards split and merge, start the demo with --hot-spot, or with make demo SUITE=splits.
`, len(d.addresses), shardCount, strings.Join(d.addresses, "\n  "), cairn, groupName, host, d.program,
		cairnFlag, restartDelay, strings.Join(d.addresses, ","), etcdctl, d.addresses[0], etcdctlHint(etcdctl))
	return err
}

// Runner executes a command line of cairn in this process, and returns its exit code.
type Runner func(ctx context.Context, e cli.Env, args []string) int
