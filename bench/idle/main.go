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
	"strconv"
	"strings"
	"syscall"
	"time"
)

func main() {
	var s Suite
	counts := flag.String("ranges", "0,10,1000,10000,50000", "comma-separated `list` of numbers of ranges")
	save := flag.String("save", "", "write the rows as JSON to `file`")
	compareLoad := flag.Int("load-with", 0, "instead compare a load on a cluster with this many idle ranges with one without")
	pairs := flag.Int("pairs", 9, "number of pairs of blocks for -load-with")
	flag.DurationVar(&s.Duration, "duration", 20*time.Second, "duration of the measurement of CPU and frames")
	flag.BoolVar(&s.Busy, "busy", false, "write to one range before its leader's node is killed, so that the failure is detected sooner")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := run(ctx, &s, *counts, *save, *compareLoad, *pairs); err != nil {
		fmt.Fprintln(os.Stderr, "idle:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, s *Suite, counts, save string, compareLoad, pairs int) error {
	for _, c := range strings.Split(counts, ",") {
		n, err := strconv.Atoi(c)
		if err != nil {
			return fmt.Errorf("-ranges: %w", err)
		}
		s.Counts = append(s.Counts, n)
	}
	out, err := filepath.Abs("../out")
	if err != nil {
		return err
	}
	s.Binary, s.Dir = filepath.Join(out, "cairn"), filepath.Join(out, "idle")
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", s.Binary, "./cmd/cairn")
	cmd.Dir, cmd.Env = "../..", append(os.Environ(), "CGO_ENABLED=0")
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("building cairn: %w\n%s", err, output)
	}
	start := time.Now()
	s.Logf = func(format string, args ...any) {
		fmt.Fprintf(os.Stderr, "%6.1fs  %s\n", time.Since(start).Seconds(), fmt.Sprintf(format, args...))
	}
	if compareLoad > 0 {
		load := filepath.Join(out, "load")
		build := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", load, "./cmd/load")
		build.Dir = ".."
		if output, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("building cmd/load: %w\n%s", err, output)
		}
		b, err := s.CompareLoad(ctx, load, compareLoad, 64, pairs, 8*time.Second)
		if err == nil {
			fmt.Println(b)
		}
		return err
	}
	rows, err := s.Run(ctx)
	if save != "" && len(rows) > 0 {
		raw, merr := json.MarshalIndent(rows, "", "  ")
		if merr == nil {
			merr = os.WriteFile(save, append(raw, '\n'), 0o644)
		}
		if err == nil {
			err = merr
		}
	}
	if perr := Print(os.Stdout, rows); err == nil {
		err = perr
	}
	return err
}
