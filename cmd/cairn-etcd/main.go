// Command cairn-etcd runs the etcd servers that the Cairn node of this machine asks for. See docs/how-to/etcd-agent.md.
package main

import (
	"context"
	"flag"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"syscall"

	"github.com/cairndb/cairn/agents/etcd"
	"github.com/cairndb/cairn/internal/daemon"
	"github.com/cairndb/cairn/shard/agent"
)

const usage = `cairn-etcd runs the etcd servers that the Cairn node of this machine asks for.

  cairn-etcd --dir DIR --socket PATH [-- ETCD FLAGS]
  cairn start --agent group=NAME,socket=PATH,endpoint=IP:PORT ...
  cairn shard-group create NAME --shards 1 --replication self-electing

Each shard is one etcd cluster. Shard n serves clients on PORT+2n, and its peers on the next port.

`

func main() {
	dir := flag.String("dir", "", "keep the data of the servers in `DIR` (required)")
	socket := flag.String("socket", "", "serve the Cairn node on the Unix socket `PATH` (required)")
	program := flag.String("etcd", "etcd", "the etcd `PROGRAM`")
	flag.Usage = func() { fmt.Fprint(os.Stderr, usage); flag.PrintDefaults() }
	flag.Parse()
	if *dir == "" || *socket == "" {
		flag.Usage()
		os.Exit(2)
	}
	daemon.RouteGRPCLog()
	log, stopLog := daemon.Start(slog.NewTextHandler(os.Stderr, nil))
	err := run(etcd.Config{Dir: *dir, Command: append([]string{*program}, flag.Args()...), Logger: log}, *socket)
	stopLog()
	if err != nil {
		daemon.PrintError(os.Stderr, "cairn-etcd", err)
		os.Exit(1)
	}
}

func run(cfg etcd.Config, socket string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	s, err := etcd.Open(cfg)
	if err != nil {
		return err
	}
	defer s.Close()
	return agent.Serve(ctx, socket, s)
}
