// Command shards measures what happens to the shards of a database when nodes are killed, drained, added and removed. The database is examples/shardkv, with one
// process and one Cairn node per "machine", all on this one.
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
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/bench/proc"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

type suite struct {
	dir, shardkv, cairn string
	shards              int
	nodes               []*process
	join                []string
	client              *client.Client
	shardMap            *client.ShardMap
	kv                  *shardkv.Client
}

// process is one process of the database.
type process struct {
	i              int
	cairn, listens string
	cmd            *exec.Cmd
}

func main() {
	s := &suite{}
	nodes := flag.Int("nodes", 5, "number of nodes")
	flag.IntVar(&s.shards, "shards", 1000, "number of shards, each with three copies")
	every := flag.Duration("every", 500*time.Millisecond, "interval at which each shard is written during the measurements")
	parts := flag.String("parts", "kill,drain,join,decommission", "comma-separated `list` of kill, drain, join, decommission and idle")
	keep := flag.Bool("keep", false, "keep the data and the logs of the processes, in bench/out/shards")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	err := s.run(ctx, *nodes, *every, strings.Split(*parts, ","))
	for _, p := range s.nodes {
		p.kill()
	}
	if !*keep {
		err = errors.Join(err, os.RemoveAll(s.dir))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "shards:", err)
		os.Exit(1)
	}
}

func (s *suite) run(ctx context.Context, nodes int, every time.Duration, parts []string) error {
	out, err := filepath.Abs("../out")
	if err != nil {
		return err
	}
	s.dir, s.shardkv, s.cairn = filepath.Join(out, "shards"), filepath.Join(out, "shardkv"), filepath.Join(out, "cairn")
	for _, name := range []string{"shardkv", "cairn"} {
		build := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", filepath.Join(out, name), "./cmd/"+name)
		build.Dir, build.Env = "../..", append(os.Environ(), "CGO_ENABLED=0")
		if output, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("build %s: %w\n%s", name, err, output)
		}
	}
	if err := os.RemoveAll(s.dir); err != nil {
		return err
	}
	for i := range nodes {
		s.join = append(s.join, fmt.Sprintf("127.0.0.1:%d", 27400+i))
	}
	for range nodes {
		if err := s.start(); err != nil {
			return err
		}
	}
	if slices.Contains(parts, "idle") {
		return s.idle(ctx)
	}
	if err := s.create(ctx); err != nil {
		return err
	}
	for _, part := range parts {
		p, err := s.busiest(ctx)
		if err != nil {
			return err
		}
		switch part {
		case "kill":
			err = s.measure(ctx, every, part, p, func() error { p.kill(); return nil })
			if err == nil {
				err = errors.Join(s.restart(p), s.settle(ctx))
			}
		case "drain":
			err = s.measure(ctx, every, part, p, func() error { return s.command("node", "drain", p.name(), "--wait") })
			if err == nil {
				err = errors.Join(s.command("node", "uncordon", p.name()), s.settle(ctx))
			}
		case "steady":
			err = s.measure(ctx, every, part, p, func() error { time.Sleep(15 * time.Second); return nil })
		case "join":
			err = s.measure(ctx, every, part, p, func() error { return errors.Join(s.start(), s.settle(ctx)) })
		case "decommission":
			err = s.measure(ctx, every, part, p, func() error { return s.command("node", "decommission", p.name(), "--wait") })
		default:
			err = fmt.Errorf("unknown part %q", part)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (p *process) name() string { return fmt.Sprint("db", p.i) }

// start starts another process.
func (s *suite) start() error {
	i := len(s.nodes)
	p := &process{i: i, cairn: fmt.Sprintf("127.0.0.1:%d", 27400+i), listens: fmt.Sprintf("127.0.0.1:%d", 27500+i)}
	s.nodes = append(s.nodes, p)
	return s.restart(p)
}

func (s *suite) restart(p *process) error {
	dir := filepath.Join(s.dir, p.name())
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	log, err := os.OpenFile(dir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	p.cmd = exec.Command(s.shardkv, "serve", "--name", p.name(), "--dir", dir, "--listen", p.listens, "--cairn", p.cairn, "--join", strings.Join(s.join, ","))
	p.cmd.Stderr = log
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return p.cmd.Start()
}

func (p *process) kill() {
	if p.cmd != nil {
		_ = p.cmd.Process.Kill() // it may have ended
		_ = p.cmd.Wait()
		p.cmd = nil
	}
}

func (s *suite) command(args ...string) error {
	for _, p := range s.nodes {
		if p.cmd == nil {
			continue
		}
		out, err := exec.Command(s.cairn, append(args, "--host", p.cairn)...).CombinedOutput()
		if err != nil {
			return fmt.Errorf("cairn %s: %w\n%s", strings.Join(args, " "), err, out)
		}
		return nil
	}
	return errors.New("no node runs")
}

// create creates the shards, and waits until all of them have a leader.
func (s *suite) create(ctx context.Context) (err error) {
	if s.client, err = client.New(client.Config{Endpoints: s.join, RequestTimeout: time.Minute}); err != nil {
		return err
	}
	if err := s.members(ctx, len(s.nodes)); err != nil {
		return err
	}
	start := time.Now()
	if _, err := s.client.CreateShardGroup(ctx, "demo", &metapb.ShardGroup{Shards: uint32(s.shards)}, nil); err != nil {
		return err
	}
	if s.shardMap, err = s.client.ShardMap(ctx, "demo", ""); err != nil {
		return err
	}
	s.kv = shardkv.NewClient(s.shardMap)
	for i := range s.shards {
		if _, err := s.shardMap.Await(ctx, shard.ID(i), 0); err != nil {
			return err
		}
	}
	fmt.Printf("create: %d shards have a leader after %s\n", s.shards, time.Since(start).Round(time.Millisecond))
	return s.settle(ctx)
}

// members waits until the cluster has n active nodes.
func (s *suite) members(ctx context.Context, n int) error {
	for {
		out, err := exec.Command(s.cairn, "node", "ls", "--host", s.join[0]).CombinedOutput()
		if err == nil && strings.Count(string(out), "active") >= n {
			return nil
		}
		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// settle waits until no copy and no leader has moved for a while.
func (s *suite) settle(ctx context.Context) error {
	var before uint64
	for calm := 0; calm < 20; calm++ {
		var now uint64
		for i := range s.shards {
			now += s.shardMap.Route(shard.ID(i)).Generation
		}
		if now != before {
			before, calm = now, 0
		}
		select {
		case <-time.After(500 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	fmt.Printf("settled: %s\n", s.spread())
	return nil
}

// spread returns how many shards each process leads, and how many copies it has.
func (s *suite) spread() (out string) {
	for _, p := range s.nodes {
		leads, copies := 0, 0
		for i := range s.shards {
			r := s.shardMap.Route(shard.ID(i))
			if r.Leader.Endpoint == p.listens {
				leads++
			}
			if slices.ContainsFunc(r.Copies, func(c shard.Member) bool { return c.Endpoint == p.listens }) {
				copies++
			}
		}
		out += fmt.Sprintf(" %s %d/%d", p.name(), leads, copies)
	}
	return "leaders/copies" + out
}

func (s *suite) busiest(context.Context) (best *process, err error) {
	leads := map[string]int{}
	for i := range s.shards {
		leads[s.shardMap.Route(shard.ID(i)).Leader.Endpoint]++
	}
	for _, p := range s.nodes[1:] { // the commands talk to the first
		if p.cmd != nil && (best == nil || leads[p.listens] > leads[best.listens]) {
			best = p
		}
	}
	return best, nil
}

// measure writes to each shard at an interval, and prints how long the writes waited that were sent while something happened, for the shards that p led.
func (s *suite) measure(ctx context.Context, every time.Duration, what string, p *process, f func() error) error {
	keys := make([]string, s.shards)
	for n, left := 0, s.shards; left > 0; n++ {
		k := fmt.Sprint("key", n)
		if id := client.ShardOf(k, s.shards); keys[id] == "" {
			keys[id] = k
			left--
		}
	}
	var mu sync.Mutex
	var before, waits, others []time.Duration
	started, unknown, failed := false, 0, 0
	led := make([]bool, s.shards)
	for i := range led {
		led[i] = s.shardMap.Route(shard.ID(i)).Leader.Endpoint == p.listens
	}
	longest := make([]time.Duration, s.shards)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var all sync.WaitGroup
	for i := range s.shards {
		all.Go(func() {
			wait := time.Duration(i) * every / time.Duration(s.shards)
			for {
				select {
				case <-time.After(wait):
				case <-ctx.Done():
					return
				}
				start := time.Now()
				err := s.kv.Put(ctx, keys[i], []byte("x"))
				for errors.Is(err, shardkv.ErrUnknown) && ctx.Err() == nil { // the client would ask again
					mu.Lock()
					unknown++
					mu.Unlock()
					err = s.kv.Put(ctx, keys[i], []byte("x"))
				}
				took := time.Since(start)
				mu.Lock()
				switch {
				case ctx.Err() != nil:
				case err != nil:
					failed++
				case !started:
					before = append(before, took)
				default:
					longest[i] = max(longest[i], took)
				}
				mu.Unlock()
				wait = max(0, every-took)
			}
		})
	}
	time.Sleep(5 * time.Second)
	mu.Lock()
	started, unknown, failed = true, 0, 0
	mu.Unlock()
	start := time.Now()
	if err := f(); err != nil {
		return err
	}
	took := time.Since(start)
	if what == "kill" {
		s.again(ctx, keys, led)
		time.Sleep(3 * time.Second)
	}
	cancel()
	all.Wait()
	for i, d := range longest {
		if led[i] {
			waits = append(waits, d)
		} else {
			others = append(others, d)
		}
	}
	fmt.Printf("%s %s: took %s; unknown outcomes %d, failed %d\n", what, p.name(), took.Round(time.Millisecond), unknown, failed)
	fmt.Printf("  writes before:                      %s\n", quantiles(before))
	fmt.Printf("  longest wait of each of its shards: %s\n", quantiles(waits))
	fmt.Printf("  longest wait of each other shard:   %s\n", quantiles(others))
	return nil
}

// again writes to each of some shards at once, and prints how long it takes until each has accepted a write.
func (s *suite) again(ctx context.Context, keys []string, which []bool) {
	var mu sync.Mutex
	var took []time.Duration
	var all sync.WaitGroup
	start := time.Now()
	for i, k := range keys {
		if !which[i] {
			continue
		}
		all.Go(func() {
			for ctx.Err() == nil && s.kv.Put(ctx, k, []byte("y")) != nil {
				time.Sleep(time.Millisecond) // the outcome of the first attempt is unknown
			}
			mu.Lock()
			took = append(took, time.Since(start))
			mu.Unlock()
		})
	}
	all.Wait()
	fmt.Printf("its shards accept writes again after: %s\n", quantiles(took))
}

func quantiles(d []time.Duration) string {
	if len(d) == 0 {
		return "none"
	}
	slices.Sort(d)
	at := func(q float64) time.Duration { return d[int(q*float64(len(d)-1))].Round(100 * time.Microsecond) }
	return fmt.Sprintf("n %d, p50 %s, p99 %s, max %s", len(d), at(.5), at(.99), at(1))
}

// idle compares the CPU time of the processes without shards and with them.
func (s *suite) idle(ctx context.Context) error {
	cpu := func() (sum time.Duration) {
		for _, p := range s.nodes {
			if u, err := proc.Of(p.cmd.Process.Pid); err == nil {
				sum += u.CPU
			}
		}
		return sum
	}
	usage := func(what string) {
		time.Sleep(35 * time.Second) // idle ranges hibernate after 20 s
		start, before := time.Now(), cpu()
		time.Sleep(20 * time.Second)
		fmt.Printf("%s: %.2f %% of a core\n", what, 100*(cpu()-before).Seconds()/time.Since(start).Seconds())
	}
	if err := s.members(ctx, len(s.nodes)); err != nil {
		return err
	}
	usage("no shards")
	if err := s.create(ctx); err != nil {
		return err
	}
	s.shardMap.Close()
	usage(fmt.Sprint(s.shards, " idle shards"))
	return nil
}
