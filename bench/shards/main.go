// Command shards measures what happens to the shards of a database when nodes are killed, drained, added and removed, and what idle shards cost. The database is
// examples/shardkv, with one process per node, all on this machine. Its shards are managed by Cairn, and then by a controller on etcd (controller.go).
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
)

// manager is the system that manages the shards.
type manager interface {
	// start starts the nodes, and waits until they are ready.
	start(context.Context) error
	// create creates the shards.
	create(context.Context) (shardkv.Routes, error)
	// drain starts to move all leaders away from a node, or lets it lead again.
	drain(ctx context.Context, node int, on bool) error
	// cost returns the syncs of the manager's logs, and the CPU time of its processes other than the nodes.
	cost(context.Context) (syncs float64, cpu time.Duration, err error)
	stop() error
}

type options struct {
	nodes, shards, port int
	every, settled      time.Duration
	skewBytes           int
	parts               []string
	keep                bool
}

// suite is a run with one manager.
type suite struct {
	options
	name, dir string
	manager   manager
	processes []*exec.Cmd // by node; nil if it does not run
	etcd      string      // endpoints
	routes    shardkv.Routes
	kv        *shardkv.Client
	timeline  timeline
	results   *results
}

// results is a table with a column for each manager.
type results struct {
	rows  []string
	cells map[[2]string]string
}

const out = "../out"

func main() {
	var o options
	flag.IntVar(&o.nodes, "nodes", 5, "number of nodes")
	flag.IntVar(&o.shards, "shards", 1000, "number of shards, each with three copies")
	flag.IntVar(&o.port, "port", 27400, "first of 200 ports for the nodes")
	flag.DurationVar(&o.every, "every", 500*time.Millisecond, "interval at which each shard is written during the measurements")
	flag.DurationVar(&o.settled, "settled", 15*time.Second, "time without a move after which the placement counts as final")
	flag.IntVar(&o.skewBytes, "skew-bytes", 1<<20, "size of the large shards in the part join")
	flag.BoolVar(&o.keep, "keep", false, "keep the data and the logs of the processes, in bench/out/shards")
	parts := flag.String("parts", "idle,drain,kill,join,decommission", "comma-separated `list` of parts; the last two run only with Cairn")
	managers := flag.String("managers", "cairn,etcd", "comma-separated `list` of managers")
	node := flag.Int("node", -1, "internal: run this node in the current directory")
	etcd := flag.String("etcd", "", "internal: endpoints of etcd for the node")
	flag.Parse()
	o.parts = strings.Split(*parts, ",")
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	var err error
	if *node >= 0 {
		err = o.runNode(ctx, *node, *etcd)
	} else {
		err = o.compare(ctx, strings.Split(*managers, ","))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "shards:", err)
		os.Exit(1)
	}
}

func (o options) compare(ctx context.Context, managers []string) error {
	if o.nodes < copies || o.shards < o.nodes {
		return fmt.Errorf("want at least %d nodes, and a shard for each", copies)
	}
	r := &results{cells: map[[2]string]string{}}
	for _, name := range managers {
		s := &suite{options: o, name: name, dir: filepath.Join(out, "shards", name), results: r}
		if s.manager = map[string]manager{"cairn": &cairnManager{suite: s}, "etcd": &etcdManager{suite: s}}[name]; s.manager == nil {
			return fmt.Errorf("unknown manager %q (valid: cairn, etcd)", name)
		}
		err := s.run(ctx)
		for i := range s.processes {
			s.kill(i)
		}
		if err = errors.Join(err, s.manager.stop()); err == nil && !o.keep {
			err = os.RemoveAll(s.dir)
		}
		if err != nil {
			return fmt.Errorf("%s: %w (logs are in %s)", name, err, s.dir)
		}
	}
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 3, ' ', 0)
	fmt.Fprintf(w, "\n%d shards on %d nodes\t%s\n", o.shards, o.nodes, strings.Join(managers, "\t"))
	for _, row := range r.rows {
		fmt.Fprint(w, row)
		for _, name := range managers {
			fmt.Fprint(w, "\t", r.cells[[2]string{row, name}])
		}
		fmt.Fprintln(w)
	}
	return w.Flush()
}

func (s *suite) run(ctx context.Context) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var empty idleCost
	parts := map[string]func(context.Context) error{
		"idle": func(ctx context.Context) error { return s.idle(ctx, empty) }, "kill": s.failOver, "drain": s.drain, "join": nil, "decommission": nil,
	}
	if m, ok := s.manager.(*cairnManager); ok {
		parts["join"], parts["decommission"] = m.join, m.decommission
	}
	for _, name := range s.parts {
		if _, ok := parts[name]; !ok {
			return fmt.Errorf("unknown part %q: see -help", name)
		}
	}
	if err = os.RemoveAll(s.dir); err == nil {
		err = s.manager.start(ctx)
	}
	if err == nil && slices.Contains(s.parts, "idle") {
		empty, err = s.measureIdle(ctx)
	}
	if err != nil {
		return err
	}
	s.timeline.reset()
	start := time.Now()
	if s.routes, err = s.manager.create(ctx); err != nil {
		return err
	}
	s.kv = shardkv.NewClient(s.routes)
	defer s.kv.Close()
	if err := poll(ctx, "all shards to serve", func() bool { return s.timeline.served() == s.shards }); err != nil {
		return err
	}
	s.report("create: all shards serve after", "%s", time.Since(start).Round(time.Millisecond))
	for _, name := range s.parts {
		if part := parts[name]; part != nil {
			if err = s.settle(ctx); err == nil {
				err = part(ctx)
			}
			if err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
		}
	}
	return nil
}

func (s *suite) report(row, format string, args ...any) {
	if !slices.Contains(s.results.rows, row) {
		s.results.rows = append(s.results.rows, row)
	}
	cell := fmt.Sprintf(format, args...)
	s.results.cells[[2]string{row, s.name}] = cell
	fmt.Fprintf(os.Stderr, "%s: %s: %s\n", s.name, row, cell)
}

// build builds a package of the module in a directory, and returns the path of the binary.
func build(ctx context.Context, name, module, pkg string) (string, error) {
	binary, err := filepath.Abs(filepath.Join(out, name))
	if err != nil {
		return "", err
	}
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", binary, pkg)
	cmd.Dir, cmd.Env, cmd.Stderr = module, append(os.Environ(), "CGO_ENABLED=0"), os.Stderr
	return binary, cmd.Run()
}

// pollTimeout is several times what it takes to move all copies of a node.
const pollTimeout = 15 * time.Minute

func poll(ctx context.Context, what string, done func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	for !done() {
		if !sleep(ctx, 100*time.Millisecond) {
			return fmt.Errorf("wait for %s: %w", what, ctx.Err())
		}
	}
	return nil
}

// sleep returns false if ctx has ended.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}
