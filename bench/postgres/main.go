// Command postgres measures for how long PostgreSQL acknowledges no write after a fault of its primary, and how many acknowledged writes it loses. It compares
// Cairn with Patroni on etcd. It requires root, iproute2, a C compiler, and Debian's packages of PostgreSQL (with its headers), Patroni and etcd.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/cairndb/cairn/bench/peer"
)

const logDir = "../out/postgres"

// sandbox is the first process of the namespaces in which the trials run. When it ends, the kernel removes all processes, networks and shared memory. It also
// reaps orphans at once: a killed postmaster that remains a zombie would delay its restart.
const sandbox = `trap : INT; mkdir -p /run/netns && mount -t tmpfs netns /run/netns && mount -t tmpfs shm /dev/shm && "$@"; exit`

func main() {
	var s suite
	flag.IntVar(&s.runs, "runs", 9, "number of trials per fault and system; the metadata is lost once")
	flag.DurationVar(&s.outage, "outage", 2*time.Minute, "time for which the metadata is lost, or the overload lasts")
	flag.IntVar(&s.cpuHogs, "hogs", 50, "number of processes that use the CPU during the overload")
	flag.StringVar(&s.dir, "inside", "", "internal: run the trials in this `directory`")
	systemNames := flag.String("systems", "cairn,patroni,patroni-tuned", "comma-separated `list` of systems")
	faultNames := flag.String("faults",
		"kill-server,kill,pause,cut,brief-pause,pause-manager,pause-others,switchover,metadata",
		"comma-separated `list` of faults; run overload alone, because it affects all trials")
	quick := flag.Bool("quick", false, "short for -runs 1 -outage 15s -systems cairn,patroni-tuned")
	flag.Parse()
	if *quick {
		s.runs, s.outage, *systemNames = 1, 15*time.Second, "cairn,patroni-tuned"
	}
	log.SetFlags(log.Ltime | log.Lmicroseconds) // to find a trial in the servers' logs
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	if err := run(ctx, &s, *systemNames, *faultNames); err != nil {
		fmt.Fprintln(os.Stderr, "postgres:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, s *suite, systemNames, faultNames string) (err error) {
	if s.systems, err = choose(systems(), systemNames, func(s system) string { return s.name }); err != nil {
		return fmt.Errorf("-systems: %w", err)
	}
	if s.faults, err = choose(faults(s.outage, s.cpuHogs), faultNames, func(f fault) string { return f.name }); err != nil {
		return fmt.Errorf("-faults: %w", err)
	}
	if s.dir != "" {
		return s.run(ctx)
	}
	if os.Geteuid() != 0 {
		return errors.New("root is required to create namespaces")
	}
	// Not in bench/out: the user postgres needs access, and the paths of Unix sockets must be short.
	dir, err := os.MkdirTemp("", "bench-pg")
	if err != nil {
		return err
	}
	return errors.Join(runSandbox(ctx, s.systems, dir), saveLogs(dir), os.RemoveAll(dir))
}

// runSandbox installs the systems, and runs this program again in new namespaces.
func runSandbox(ctx context.Context, systems []system, dir string) error {
	for _, sys := range systems {
		if err := sys.install(ctx, dir); err != nil {
			return err
		}
	}
	self, err := os.Executable()
	if err := errors.Join(err, os.Chmod(dir, 0o755)); err != nil {
		return err
	}
	args := []string{"--pid", "--fork", "--kill-child", "--mount-proc", "--net", "--ipc", "sh", "-c", sandbox, "sh", self, "-inside", dir}
	cmd := exec.CommandContext(ctx, "unshare", append(args, os.Args[1:]...)...)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = os.Stdout, os.Stderr, peer.KillOnExit()
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGINT) } // the results so far are printed
	return cmd.Run()
}

// saveLogs replaces the content of logDir with the logs below dir.
func saveLogs(dir string) error {
	if err := errors.Join(os.RemoveAll(logDir), os.MkdirAll(logDir, 0o755)); err != nil {
		return err
	}
	return fs.WalkDir(os.DirFS(dir), ".", func(path string, _ fs.DirEntry, err error) error {
		if isLog, _ := filepath.Match("[a-z]*.log", filepath.Base(path)); err != nil || !isLog { // Pebble's WAL files start with a digit
			return err
		}
		data, err := os.ReadFile(filepath.Join(dir, path))
		if err != nil {
			return err
		}
		return os.WriteFile(filepath.Join(logDir, strings.ReplaceAll(path, "/", "-")), data, 0o644)
	})
}

// choose returns the elements of all that a comma-separated list names.
func choose[T any](all []T, list string, nameOf func(T) string) (chosen []T, err error) {
	for name := range strings.SplitSeq(list, ",") {
		i := slices.IndexFunc(all, func(v T) bool { return nameOf(v) == name })
		if i < 0 {
			return nil, fmt.Errorf("unknown name %q: see -help", name)
		}
		chosen = append(chosen, all[i])
	}
	return chosen, nil
}
