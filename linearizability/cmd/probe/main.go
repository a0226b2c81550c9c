// Command probe is a process of a cluster under test, which prints when it may serve which shard.
//
// "probe serve" is "shardkv serve" with a probe around its storage (see linearizability/splitprobe). The command jepsen
// runs it in virtual time, and to test splits and merges. With --owners, it probes an additional group without data
// instead. With --raft-ledger, it runs linearizability/raftprobe, a database that elects its own leaders.
//
// "probe own" is a service without data for the tests of node/e2e. It prints when it owns which shard, and can
// misbehave.
package main

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/cairndb/cairn/internal/daemon"
)

func main() {
	daemon.RouteGRPCLog()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	err := run(ctx, os.Args[1:])
	if errors.Is(err, errRestart) {
		err = syscall.Exec(os.Args[0], os.Args, os.Environ())
	}
	if err != nil {
		daemon.PrintError(os.Stderr, "probe", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) error {
	commands := map[string]func(context.Context, *slog.Logger, []string) error{"serve": runServe, "own": runOwn}
	if len(args) == 0 || commands[args[0]] == nil {
		return errors.New("usage: probe serve|own FLAGS")
	}
	log, stopLog := daemon.Start(slog.NewTextHandler(os.Stderr, nil))
	defer stopLog()
	return commands[args[0]](ctx, log, args[1:])
}
