// Command idle measures the cost of idle ranges: CPU, frames and memory of three nodes; the time until a restarted node serves; and the time until all
// ranges have a leader after the node that leads the default keyspace was killed.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/faultpb"
	"github.com/cairndb/cairn/bench/peer"
	"github.com/cairndb/cairn/bench/proc"
)

// Suite is the configuration of a run.
type Suite struct {
	Binary   string
	Counts   []int
	Duration time.Duration // duration of the measurement of CPU and frames
	Busy     bool          // a client writes before the node is killed
	Dir      string
	Logf     func(format string, args ...any)
}

// Row is the result for one number of ranges.
type Row struct {
	Ranges         int           `json:"ranges"`
	UntilQuiescent time.Duration `json:"settled_ns"` // from the creation of the ranges until all are quiescent
	CPU            float64       `json:"cpu_cores"`  // of all three nodes
	Frames         float64       `json:"frames_per_second"`
	Memory         uint64        `json:"memory_bytes"` // of all three nodes, without file-backed memory
	PerRange       float64       `json:"bytes_per_replica"`
	Restart        time.Duration `json:"restart_ns"`  // until the restarted node serves
	Failover       time.Duration `json:"failover_ns"` // until all ranges have a leader after a node was killed
	Builtin        time.Duration `json:"builtin_ns"`  // the same for the ranges of the metadata and the default keyspace
	Led            int           `json:"led"`         // number of ranges led by the killed node
}

// firstPort is the port of the first node.
const firstPort = 7700

// firstRange is the id of the first created range.
const firstRange = 1 << 20

// Run measures each number of ranges in a new cluster.
func (s *Suite) Run(ctx context.Context) (rows []Row, err error) {
	if err := os.MkdirAll(s.Dir, 0o755); err != nil {
		return nil, err
	}
	var empty uint64
	for _, n := range s.Counts {
		row, err := s.measure(ctx, n)
		if err != nil {
			return rows, fmt.Errorf("%d ranges: %w", n, err)
		}
		if n == 0 {
			empty = row.Memory
		} else if empty > 0 && row.Memory > empty {
			row.PerRange = float64(row.Memory-empty) / float64(peer.Nodes*n)
		}
		s.Logf("%d ranges: %+v", n, row)
		rows = append(rows, row)
	}
	return rows, nil
}

// cluster is three nodes, and a connection to each.
type cluster struct {
	s     *Suite
	dir   string
	port  int
	addr  [peer.Nodes]string
	nodes [peer.Nodes]*exec.Cmd
	conns [peer.Nodes]*grpc.ClientConn
}

// startIdle starts a cluster with a number of ranges, and waits until all are quiescent. The caller must stop the cluster, even after an error.
func (s *Suite) startIdle(ctx context.Context, port, count int) (c *cluster, took time.Duration, err error) {
	c = &cluster{s: s, dir: filepath.Join(s.Dir, strconv.Itoa(count)), port: port}
	if err := os.RemoveAll(c.dir); err != nil {
		return c, 0, err
	}
	for i := range c.addr {
		c.addr[i] = "127.0.0.1:" + strconv.Itoa(port+i)
	}
	for i := range c.addr {
		if err := c.start(i); err != nil {
			return c, 0, err
		}
	}
	if err := c.waitFor(ctx, time.Minute, func(sum summary) bool { return sum.led == 4 && sum.quiescent == 4 }); err != nil {
		return c, 0, err
	}
	// Otherwise leaders move for minutes after the creation and the restart.
	if out, err := exec.CommandContext(ctx, s.Binary, "policy", "set", "balance=off", "--host", c.addr[0]).CombinedOutput(); err != nil {
		return c, 0, fmt.Errorf("cairn policy set: %w: %s", err, out)
	}
	start := time.Now()
	if err := c.create(ctx, count); err != nil {
		return c, 0, err
	}
	err = c.waitFor(ctx, 5*time.Minute, allQuiescent(count))
	return c, time.Since(start), err
}

func allQuiescent(count int) func(summary) bool {
	return func(sum summary) bool { return sum.led == count+4 && sum.quiescent == count+4 }
}

func (s *Suite) measure(ctx context.Context, count int) (row Row, err error) {
	row.Ranges = count
	c, took, err := s.startIdle(ctx, firstPort, count)
	defer func() { err = errors.Join(err, c.stop()) }()
	if err != nil {
		return row, err
	}
	row.UntilQuiescent = took
	if err := wait(ctx, 5*time.Second); err != nil { // until the Go runtime has returned unused memory
		return row, err
	}
	if err := c.observe(ctx, &row); err != nil {
		return row, err
	}
	if row.Restart, err = c.restart(ctx); err != nil {
		return row, err
	}
	if err := c.waitFor(ctx, 5*time.Minute, allQuiescent(count)); err != nil {
		return row, err
	}
	err = c.failover(ctx, &row)
	return row, err
}

func (c *cluster) start(i int) error {
	if err := os.MkdirAll(c.dir, 0o755); err != nil {
		return err
	}
	out, err := os.OpenFile(filepath.Join(c.dir, "n"+strconv.Itoa(i+1)+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	defer func() { _ = out.Close() }() // the child has its own descriptor
	cmd := exec.Command(c.s.Binary, "start", "--store", filepath.Join(c.dir, "n"+strconv.Itoa(i+1)), "--listen", c.addr[i],
		"--advertise", c.addr[i], "--join", strings.Join(c.addr[:], ","), "--bootstrap-expect", strconv.Itoa(peer.Nodes), "--unsafe-testing",
		"--pprof", "127.0.0.1:"+strconv.Itoa(c.port+10+i))
	cmd.Stdout, cmd.Stderr = out, out
	cmd.SysProcAttr = peer.KillOnExit()
	c.nodes[i] = cmd
	if c.conns[i] == nil {
		if c.conns[i], err = grpc.NewClient(c.addr[i], grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: 10 * time.Millisecond, Multiplier: 1, MaxDelay: 10 * time.Millisecond}, MinConnectTimeout: time.Second}),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30))); err != nil {
			return err
		}
	}
	return cmd.Start()
}

func (c *cluster) stop() error {
	for i, n := range c.nodes {
		if n != nil && n.Process != nil {
			_ = n.Process.Kill() // it may have ended
			_ = n.Wait()
		}
		if c.conns[i] != nil {
			_ = c.conns[i].Close()
		}
	}
	return os.RemoveAll(c.dir)
}

// create creates the ranges on all nodes, in several steps.
func (c *cluster) create(ctx context.Context, count int) error {
	const step = 1000
	for at := 0; at < count; at += step {
		req := &faultpb.CreateRangesRequest{First: firstRange + uint64(at), Count: uint64(min(step, count-at)), Nodes: []uint64{1, 2, 3}}
		for _, conn := range c.conns {
			if _, err := faultpb.NewFaultsClient(conn).CreateRanges(ctx, req); err != nil {
				return err
			}
		}
	}
	return nil
}

// summary is the sum of the nodes' replica statistics.
type summary struct {
	led, quiescent int
	frames         uint64
}

// status returns the statistics of one node.
func (c *cluster) status(ctx context.Context, i int) (s summary, err error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	m, err := clusterpb.NewClusterClient(c.conns[i]).NodeStatus(ctx, &clusterpb.NodeStatusRequest{})
	if err != nil {
		return s, err
	}
	st := m.GetStore()
	if st == nil {
		return s, errors.New("the node has not joined a cluster yet")
	}
	return summary{int(st.Leaders), int(st.LeadersResting), st.FramesSent}, nil
}

func (c *cluster) waitFor(ctx context.Context, limit time.Duration, reached func(summary) bool) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		sum, err := c.sum(ctx)
		if err == nil && reached(sum) {
			return nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("timeout after %s: got %+v: %w", limit, sum, errors.Join(err, ctx.Err()))
		}
	}
}

func (c *cluster) sum(ctx context.Context) (sum summary, err error) {
	for i := range c.nodes {
		if c.nodes[i].ProcessState != nil {
			continue
		}
		s, err := c.status(ctx, i)
		if err != nil {
			return sum, err
		}
		sum.led, sum.quiescent, sum.frames = sum.led+s.led, sum.quiescent+s.quiescent, sum.frames+s.frames
	}
	return sum, nil
}

// observe measures CPU, frames and memory of the idle cluster.
func (c *cluster) observe(ctx context.Context, row *Row) error {
	use := func() (u proc.Usage, err error) {
		for _, n := range c.nodes {
			measure, err := proc.Of(n.Process.Pid)
			if err != nil {
				return u, err
			}
			u = u.Add(measure)
		}
		return u, nil
	}
	before, err := c.sum(ctx)
	if err != nil {
		return err
	}
	a, err := use()
	if err != nil {
		return err
	}
	start := time.Now()
	if err := wait(ctx, c.s.Duration); err != nil {
		return err
	}
	b, err := use()
	if err != nil {
		return err
	}
	took := time.Since(start)
	after, err := c.sum(ctx)
	if err != nil {
		return err
	}
	row.CPU, row.Frames = float64(b.CPU-a.CPU)/float64(took), float64(after.frames-before.frames)/took.Seconds()
	row.Memory = b.Anon
	return nil
}

// restart kills and restarts the last node, and returns the time until it serves.
func (c *cluster) restart(ctx context.Context) (time.Duration, error) {
	i := len(c.nodes) - 1
	if err := c.kill(i); err != nil {
		return 0, err
	}
	start := time.Now()
	if err := c.start(i); err != nil {
		return 0, err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	tick := time.NewTicker(5 * time.Millisecond)
	defer tick.Stop()
	for {
		if _, err := c.status(ctx, i); err == nil {
			return time.Since(start), nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return 0, errors.New("the restarted node does not serve")
		}
	}
}

func (c *cluster) kill(i int) error {
	if err := c.nodes[i].Process.Signal(syscall.SIGKILL); err != nil {
		return err
	}
	_ = c.nodes[i].Wait() // killed
	return nil
}

func wait(ctx context.Context, d time.Duration) error {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Print writes the rows as a table.
func Print(out io.Writer, rows []Row) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(w, "RANGES\tQUIESCENT AFTER\tCPU, 3 NODES\tFRAMES/S\tMB, 3 NODES\tBYTES/REPLICA\tRESTART\tLEADERS KILLED\tBUILT-IN LED AGAIN\tALL\t")
	for _, r := range rows {
		fmt.Fprintf(w, "%d\t%s\t%.1f %%\t%.0f\t%.0f\t%.0f\t%s\t%d\t%s\t%s\t\n", r.Ranges, r.UntilQuiescent.Round(time.Millisecond), 100*r.CPU, r.Frames,
			float64(r.Memory)/1e6, r.PerRange, r.Restart.Round(time.Millisecond), r.Led, r.Builtin.Round(time.Millisecond), r.Failover.Round(time.Millisecond))
	}
	return w.Flush()
}
