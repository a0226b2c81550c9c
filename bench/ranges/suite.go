package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/cairndb/cairn/bench/compare"
	"github.com/cairndb/cairn/bench/peer"
	"github.com/cairndb/cairn/bench/proc"
)

// Suite is the configuration of a run.
type Suite struct {
	Cairn, Etcd, Load string   // paths of the binaries
	Peers             []string // paths of other builds of Cairn, for txns
	Dir               string   // directory for stores and logs
	Seed              uint64
	Ranges            []int         // numbers of ranges of the compared keyspaces
	Block             time.Duration // duration of a block
	Rounds            int           // of blocks
	Clients           int           // of closed loops
	Keys              int           // per compared keyspace
	ValueBytes        int
	Splits            int // number of measured splits
	MoveRanges        int // number of large ranges
	ScanKeys          int
	DeleteKeys        int           // deleted by one request
	EtcdScanLimit     time.Duration // limit for a paged scan of etcd
	Profiles          string        // directory for CPU profiles; empty: none
	Logf              func(format string, args ...any)
	Out               io.Writer // for the tables

	random *rand.Rand
	probe  *proc.Probe
}

// Parameters of the disk probe before and after each block. If its result changes by more than maxProbeChange, the block is noisy.
const (
	probeDuration  = 150 * time.Millisecond
	maxProbeChange = 0.20
	probePause     = 150 * time.Millisecond
)

// open prepares the run.
func (s *Suite) open() (err error) {
	if err := os.MkdirAll(s.Dir, 0o755); err != nil {
		return err
	}
	s.random = rand.New(rand.NewPCG(s.Seed, 0))
	s.probe, err = proc.NewProbe(filepath.Join(s.Dir, "probe"))
	return err
}

// close deletes all files. After an error it keeps them, since they include the nodes' logs.
func (s *Suite) close(runErr error) error {
	if runErr != nil {
		return s.probe.Close()
	}
	return errors.Join(s.probe.Close(), os.RemoveAll(s.Dir))
}

// cairn starts a cluster of three nodes, without load-based splits.
func (s *Suite) cairn(ctx context.Context, name string, extra ...string) (*peer.Cluster, error) {
	help, err := exec.CommandContext(ctx, s.Cairn, "start", "--help").Output()
	if err != nil {
		return nil, fmt.Errorf("cairn start --help: %w", err)
	}
	if strings.Contains(string(help), "--split-qps") {
		extra = append(extra, "--split-qps", "0") // load must not change the number of ranges
	}
	return peer.Start(ctx, name, peer.Cairn{Path: s.Cairn, Extra: extra, Profile: s.Profiles != ""}, filepath.Join(s.Dir, name))
}

// connect starts a cluster like cairn, and connects to it.
func (s *Suite) connect(ctx context.Context, name string, extra ...string) (*peer.Cluster, conns, error) {
	c, err := s.cairn(ctx, name, extra...)
	if err != nil {
		return nil, nil, err
	}
	cs, err := dial(ctx, c.Endpoints)
	if err != nil {
		return nil, nil, errors.Join(err, c.Stop())
	}
	return c, cs, nil
}

// unlimited is a size that no range reaches.
const unlimited = "1099511627776"

// probeDisk returns the current duration of a sync.
func (s *Suite) probeDisk(ctx context.Context) (time.Duration, error) {
	if err := wait(ctx, probePause); err != nil {
		return 0, err
	}
	return s.probe.Run(probeDuration)
}

// noisy reports whether the speed of the disk changed too much between two probes.
func noisy(before, after time.Duration) bool {
	return float64((after - before).Abs()) > maxProbeChange*float64(before)
}

// spread formats the median and range.
func spread(values []float64) string {
	v := compare.SpreadOf(values)
	return fmt.Sprintf("%.2f [%.2f-%.2f]", v.Median, v.Min, v.Max)
}

func median(values []float64) float64 { return compare.SpreadOf(values).Median }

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
