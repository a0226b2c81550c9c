package start

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node"
	"github.com/cairndb/cairn/node/security/authn"
)

// runNode runs a node until ctx ends or the node fails. It does not stop a failed node, because its store may block
// forever; ending the process is always safe.
func runNode(ctx context.Context, e cli.Env, cfg node.Config, p *process, pprofAddress string) error {
	if pprofAddress != "" {
		stop, err := servePprof(pprofAddress)
		if err != nil {
			return err
		}
		defer stop()
	}
	n, err := node.New(cfg)
	if err != nil {
		return &cli.UsageError{Problems: cli.Flatten(err)}
	}
	if err := n.Start(ctx); err != nil {
		return err
	}
	p.onStarted()
	cfg.Logger.Info("node started", "address", cfg.Advertise, "store", cfg.StoreDir, "version", cli.Version)
	ready, waiting := n.Ready(), time.After(startWait)
	var trialPassed <-chan time.Time
	for {
		select {
		case <-ready:
			cfg.Logger.Info("ready to serve client requests", "address", cfg.Advertise)
			go showFirstToken(e, &cfg) // in the background, because a terminal blocks output after Ctrl-S
			p.systemd.ready("version " + cli.Version + " serves at " + cfg.Advertise)
			ready, waiting = nil, nil // neither case may run again
			trialPassed = time.After(trialTime)
		case <-waiting:
			p.systemd.ready("waiting for the cluster; the log has the reason")
		case <-trialPassed:
			p.endTrial()
		case <-p.requested:
			cfg.Logger.Info("stopping for a restart")
			if err := n.Stop(context.WithoutCancel(ctx)); err != nil {
				cfg.Logger.Warn("the node did not stop cleanly", "error", err)
			}
			return p.restart(ctx)
		case err := <-n.Fatal():
			return err
		case <-ctx.Done():
			cfg.Logger.Info("stopping")
			return n.Stop(context.WithoutCancel(ctx))
		}
	}
}

// servePprof serves Go's profiles over HTTP.
func servePprof(address string) (stop func(), err error) {
	l, err := net.Listen("tcp", address)
	if err != nil {
		return nil, fmt.Errorf("--pprof: %w: use another address", err)
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/debug/pprof/", pprof.Index)
	mux.HandleFunc("/debug/pprof/cmdline", pprof.Cmdline)
	mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
	mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
	mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	s := &http.Server{Handler: mux, ReadHeaderTimeout: 5 * time.Second}
	l = platform.LimitListener(l, slog.New(slog.DiscardHandler))
	go func() { _ = s.Serve(l) }() // returns when the listener is closed
	return func() { _ = s.Close() }, nil
}

// showFirstToken explains how to add nodes, if this node has just created a secure cluster. It prints the token itself
// only to a terminal, so that the token does not end up in a log.
func showFirstToken(e cli.Env, cfg *node.Config) {
	path := filepath.Join(cfg.StoreDir, authn.TokenFile)
	info, err := os.Stat(path)
	if err != nil || time.Since(info.ModTime()) > authn.TokenLifetime {
		return
	}
	cfg.Logger.Info("other nodes can join with the token in this file",
		"file", path, "until", info.ModTime().Add(authn.TokenLifetime))
	if token, err := os.ReadFile(path); err == nil && cli.IsTerminal(e.Out) {
		fmt.Fprintf(e.Out,
			"\nTo add a node, run on its machine:\n\n  %s=%s \\\n"+
				"    cairn start --store %s --advertise HOST:PORT --join %s\n\n",
			cli.TokenEnv, strings.TrimSpace(string(token)), cfg.StoreDir, cfg.Advertise)
	}
}
