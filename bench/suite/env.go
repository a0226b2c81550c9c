package suite

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
)

// The names of the servers that most suites compare. See Env.Start.
const (
	Cairn       = "cairn"
	LastRelease = "last-release"
	Etcd        = "etcd-3.7"
)

// Env is the environment of a running suite. It is not safe for concurrent use.
type Env struct {
	report.Report
	Rounds int
	Length time.Duration
	Dir    string // for stores and logs; empty at the start

	profileDir string
	keepFiles  bool
	clusters   []*Cluster
}

// Cluster is a cluster with two client connections to each node.
type Cluster struct {
	*cluster.Cluster
	Clients load.Clients
}

// Build builds a program without cgo, as for a release, and returns its path. The name is either a directory of
// bench/peers, or a command of Cairn.
func Build(ctx context.Context, name string) (string, error) {
	module, pkg := "..", "./cmd/"+name
	if name == "shardkv" {
		pkg = "./examples/shardkv/cmd/shardkv"
	}
	if isEtcd(name) {
		module, pkg = filepath.Join("peers", name), "go.etcd.io/etcd/server/v3"
	}
	path, err := filepath.Abs(filepath.Join("out", "bin", name))
	if err != nil {
		return "", err
	}
	log.Printf("building %s", name)
	return path, cluster.Run(ctx, "env", "CGO_ENABLED=0", "go", "build", "-C", module, "-trimpath", "-o", path, pkg)
}

// BuildLastRelease builds a command, or the program bench, of the release that tools/release/last names, and returns
// its path. It needs git's history.
func BuildLastRelease(ctx context.Context, name string) (string, error) {
	last, err := os.ReadFile("../tools/release/last")
	if err != nil {
		return "", err
	}
	version, commit, _ := strings.Cut(strings.TrimSpace(string(last)), " ")
	path, err := filepath.Abs(filepath.Join("out", "bin", version, name))
	if _, missing := os.Stat(path); err != nil || missing == nil {
		return path, err
	}
	source, err := os.MkdirTemp("", "cairn-release")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(source)
	log.Printf("building %s %s", name, version)
	dir := filepath.Join("cmd", name)
	if name == "bench" {
		dir = name
	}
	const script = `git -C .. archive "$0" | tar -x -C "$1"
		CGO_ENABLED=0 go build -C "$1/$3" -trimpath -buildvcs=false -o "$2" .`
	return path, cluster.Run(ctx, "bash", "-eo", "pipefail", "-c", script, commit, source, path, dir)
}

// Start starts a cluster that runs until it is stopped or the suite ends. The server is "cairn", "last-release",
// "etcd-3.6", "etcd-3.7" or the path of a Cairn binary, optionally followed by flags. No field of config is required.
func (e *Env) Start(ctx context.Context, server string, config cluster.Config) (_ *Cluster, err error) {
	name, flags, _ := strings.Cut(server, " ")
	path := name
	switch {
	case name == LastRelease:
		path, err = BuildLastRelease(ctx, Cairn)
	case name == Cairn || isEtcd(name):
		path, err = Build(ctx, name)
	}
	if err != nil {
		return nil, err
	}
	config.System = cluster.Cairn{Binary: path}
	if isEtcd(name) {
		config.System = cluster.Etcd{Binary: path}
	}
	config.Name = cmp.Or(config.Name, server)
	config.Dir = filepath.Join(e.Dir, fmt.Sprint(len(e.clusters)+1, "-", filepath.Base(name)))
	config.Flags = slices.Concat(config.Flags, strings.Fields(flags))
	config.Profile = e.profileDir != ""

	c := &Cluster{}
	c.Cluster, err = cluster.Start(ctx, config)
	if err != nil {
		return nil, err
	}
	e.clusters = append(e.clusters, c)
	log.Printf("%s: ready in %s", c, c.Dir)
	c.Clients, err = c.Connect(2)
	return c, err
}

// StartAll starts a cluster of each server with the same flags. The clusters get distinct names.
func (e *Env) StartAll(ctx context.Context, servers []string, flags ...string) (clusters []*Cluster, err error) {
	for i, server := range servers {
		config := cluster.Config{Flags: flags}
		if slices.Contains(servers[:i], server) {
			config.Name = fmt.Sprint(server, " #", i+1)
		}
		c, err := e.Start(ctx, server, config)
		if err != nil {
			return nil, err
		}
		clusters = append(clusters, c)
	}
	return clusters, nil
}

// Warmup returns the time for which a load runs before it is measured.
func (e *Env) Warmup() time.Duration { return e.Length / 5 }

// Loop returns a closed loop for one block.
func (e *Env) Loop(clients int) load.ClosedLoop {
	return load.ClosedLoop{Clients: clients, Warmup: e.Warmup(), Length: e.Length, Seed: e.Seed}
}

// Measure runs a closed loop, and records its result and the cluster's CPU time per operation.
func (e *Env) Measure(ctx context.Context, c *Cluster, clients int, op load.Operation, out *report.Block) error {
	result, err := e.Loop(clients).Run(ctx, op, c.CPUSeconds)
	if err != nil {
		return err
	}
	result.Record(out)
	out.Add("CPU µs/op", 1e6*result.CounterRates[0]/result.Rate)
	return nil
}

func (e *Env) run(ctx context.Context, s Suite) error {
	// The lock prevents concurrent runs, which would delete each other's files and distort the results.
	lock, err := os.Open("peers")
	if err != nil {
		return fmt.Errorf("run bench in the directory bench/ of Cairn's repository: %w", err)
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return fmt.Errorf("another benchmark is running in this directory: %w", err)
	}
	e.Dir, err = filepath.Abs("out/run")
	if err != nil {
		return err
	}
	if err := errors.Join(os.RemoveAll(e.Dir), os.MkdirAll(e.Dir, 0o755)); err != nil {
		return err
	}
	e.Command = "bench " + strings.Join(os.Args[1:], " ")
	e.Date = time.Now()
	e.Seed = cmp.Or(e.Seed, uint64(rand.Uint32()))
	e.Machine, err = cluster.DescribeMachine()
	if err != nil {
		return err
	}

	err = s.Run(ctx, e)
	for _, c := range e.clusters {
		c.Stop()
	}
	if err != nil || e.keepFiles {
		log.Printf("keeping the stores and logs in %s", e.Dir)
		return err
	}
	return os.RemoveAll(e.Dir)
}

func isEtcd(name string) bool { return strings.HasPrefix(name, "etcd-") }
