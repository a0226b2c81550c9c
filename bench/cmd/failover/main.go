// Command failover measures for how long writes fail after a fault of the leader's node. It compares Cairn, etcd, and etcd with a heartbeat of 20 ms
// and an election timeout of 200 ms. It requires root.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/failover"
	"github.com/cairndb/cairn/bench/peer"
)

func main() {
	var s failover.Suite
	var faults, systems, save, cairnFlags string
	flag.IntVar(&s.Trials, "trials", 9, "number of trials per fault and system")
	flag.DurationVar(&s.Window, "window", 4*time.Second, "duration of a trial")
	flag.DurationVar(&s.RoundTrip, "round-trip", 0, "round trip between the nodes")
	flag.BoolVar(&s.Restart, "restart", false, "restart all nodes before each trial, to measure failover just after a start")
	flag.StringVar(&faults, "faults", "kill,hiccup,pause,cut,stall,stop", "comma-separated `list` of faults of the leader's node")
	flag.StringVar(&systems, "systems", "etcd,etcd-tuned,cairn", "comma-separated `list` of systems; the first is the reference")
	flag.StringVar(&cairnFlags, "cairn-flags", "", "additional `flags` of cairn start, separated by spaces")
	flag.StringVar(&save, "save", "", "write the trials as JSON to `file`")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := run(ctx, &s, strings.Split(faults, ","), strings.Split(systems, ","), strings.Fields(cairnFlags), save); err != nil {
		fmt.Fprintln(os.Stderr, "failover:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, s *failover.Suite, faults, systems, cairnFlags []string, save string) error {
	out, err := filepath.Abs("out")
	if err != nil {
		return err
	}
	cairn, etcd := filepath.Join(out, "cairn"), filepath.Join(out, "etcd")
	known := map[string]failover.System{
		"cairn": {Name: "cairn", System: peer.Cairn{Path: cairn}, Flags: cairnFlags}, "etcd": {Name: "etcd", System: peer.Etcd{Path: etcd}},
		"etcd-tuned": {Name: "etcd-tuned", System: peer.Etcd{Path: etcd}, Flags: []string{"--heartbeat-interval", "20", "--election-timeout", "200"}},
	}
	for _, name := range systems {
		sys, ok := known[name]
		if !ok {
			return fmt.Errorf("-systems: unknown system %q", name)
		}
		s.Systems = append(s.Systems, sys)
	}
	for _, name := range faults {
		at := slices.IndexFunc(failover.Faults(), func(m failover.Fault) bool { return m.Name == name })
		if at < 0 {
			return fmt.Errorf("-faults: unknown fault %q", name)
		}
		s.Faults = append(s.Faults, failover.Faults()[at])
	}
	for _, b := range []struct{ binary, module, pkg string }{{cairn, "..", "./cmd/cairn"}, {etcd, "etcd", "go.etcd.io/etcd/server/v3"}} {
		cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", b.binary, b.pkg)
		cmd.Dir, cmd.Env = b.module, append(os.Environ(), "CGO_ENABLED=0")
		if output, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("building %s: %w\n%s", b.binary, err, output)
		}
	}
	s.Dir = filepath.Join(out, "failover")
	start := time.Now()
	s.Logf = func(format string, args ...any) {
		fmt.Fprintf(os.Stderr, "%6.1fs  %s\n", time.Since(start).Seconds(), fmt.Sprintf(format, args...))
	}
	trials, err := s.Run(ctx)
	if save != "" && len(trials) > 0 {
		raw, merr := json.MarshalIndent(trials, "", "  ")
		if merr == nil {
			merr = os.WriteFile(save, append(raw, '\n'), 0o644)
		}
		if err == nil {
			err = merr
		}
	}
	if err != nil {
		return err
	}
	return failover.Print(os.Stdout, trials)
}
