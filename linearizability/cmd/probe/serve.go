package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/linearizability/splitprobe"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
)

// options are the flags of "probe serve". Those without a description are the same as for shardkv.
type options struct {
	node                        cairn.Config
	dir, listen, socket, group  string
	owners, faultFile, loadFile string
	repository                  string
	archivedShard               uint
	ledger                      string
	volatile                    bool
}

// probedDB adds the optional interfaces of shardkv to its probe.
type probedDB struct {
	*splitprobe.Probe
	shard.Throttler
	shard.Configurable
	shard.Replacer
	shard.Stamper
	shard.Salvager
	shard.Driller
}

var errRestart = errors.New("restart requested")

func parseFlags(args []string) *options {
	o, f := &options{}, flag.NewFlagSet("probe serve", flag.ExitOnError)
	f.StringVar(&o.dir, "dir", "", "")
	f.StringVar(&o.listen, "listen", "", "")
	f.StringVar(&o.socket, "socket", "", "")
	f.StringVar(&o.group, "group", "", "")
	f.StringVar(&o.node.Listen, "cairn", "", "")
	f.StringVar(&o.node.Name, "name", "", "")
	f.StringVar(&o.node.Locality, "locality", "", "")
	f.BoolVar(&o.node.ReplaceLost, "replace-lost", false, "")
	f.BoolVar(&o.node.UnsafeTesting, "unsafe-testing", false, "")
	f.BoolVar(&o.node.Insecure, "insecure", false, "")
	f.BoolVar(&o.volatile, "volatile", false, "let the leaders of an async group acknowledge without a sync")
	join := f.String("join", "", "")
	f.StringVar(&o.owners, "owners", "", "name of a group without data; its socket is --socket followed by this name")
	f.StringVar(&o.faultFile, "fault", "", "file with the fault of the storage")
	f.StringVar(&o.loadFile, "load", "", "file with a key or a hash, whose owner reports load")
	f.StringVar(&o.repository, "repository", "", "directory for the backups of --archived-shard")
	f.UintVar(&o.archivedShard, "archived-shard", 0, "the only shard that can be backed up")
	f.StringVar(&o.ledger, "raft-ledger", "", "run raftprobe instead of shardkv, with its ledger in this directory")
	_ = f.Parse(args) // exits after an error
	o.node.Store, o.node.Join = filepath.Join(o.dir, "cairn"), strings.Split(*join, ",")
	o.node.Token = os.Getenv("CAIRN_TOKEN")
	return o
}

// runServe is the command "probe serve".
func runServe(ctx context.Context, log *slog.Logger, args []string) error {
	o := parseFlags(args)
	if o.ledger != "" {
		return o.runRaft(ctx, log)
	}
	db, err := shardkv.Open(filepath.Join(o.dir, "data"))
	if err != nil {
		return err
	}
	if o.volatile {
		db.AllowVolatile()
	}
	l, err := net.Listen("tcp", o.listen)
	if err != nil {
		return err
	}
	go db.Serve(l)
	var probe *splitprobe.Probe
	o.node.Logger, o.node.Shards = log, []cairn.ShardGroup{{Name: o.group, Endpoint: o.listen, Storage: db}}
	if o.owners == "" {
		probe = splitprobe.New(db, os.Stdout, o.faultFile)
		probed := probedDB{probe, db, db, db, db, db, db}
		o.node.Shards[0].Storage = probed
		if o.repository != "" {
			o.node.Shards[0].Storage = archivedDB{probed, db, shard.ID(o.archivedShard), o.repository}
		}
	} else {
		probe = splitprobe.New(shard.Owner(o.own).(splitprobe.Storage), os.Stdout, o.faultFile)
		o.node.Shards = append(o.node.Shards, cairn.ShardGroup{Name: o.owners, Endpoint: o.listen, Storage: probe})
	}
	probing, stopProbe := context.WithCancel(context.Background())
	defer stopProbe()
	probed := make(chan struct{})
	go func() {
		defer close(probed)
		probe.Run(probing)
	}()
	if o.socket == "" {
		err = o.runNode(ctx)
	} else {
		err = o.runAgents(ctx)
	}
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	if err != nil && !errors.Is(err, errRestart) {
		return err // the node may still be calling the database, so leave it open
	}
	stopProbe()
	<-probed
	return cmp.Or(db.Close(), err)
}

func (o *options) runNode(ctx context.Context) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	o.node.Restart = func() { stop(errRestart) }
	node, err := cairn.Start(ctx, o.node)
	if err != nil {
		return err
	}
	select {
	case err := <-node.Fatal():
		return err
	case <-ctx.Done():
	}
	stopping, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := node.Stop(stopping); err != nil || context.Cause(ctx) != errRestart {
		return err
	}
	return errRestart
}

func (o *options) runAgents(ctx context.Context) error {
	agents, ctx := errgroup.WithContext(ctx)
	agents.Go(func() error { return agent.Serve(ctx, o.socket, o.node.Shards[0].Storage) })
	if o.owners != "" {
		agents.Go(func() error { return agent.Serve(ctx, o.socket+o.owners, o.node.Shards[1].Storage) })
	}
	return agents.Wait()
}

// own is the function of an owner.
func (o *options) own(ctx context.Context, owned shard.Ownership) error {
	const interval, load = 500 * time.Millisecond, 50
	for owned.Wait(ctx) == nil {
		if hot, _ := os.ReadFile(o.loadFile); len(hot) > 0 && owned.Span.Contains(hot) {
			owned.AddLoad(load)
		}
		select {
		case <-time.After(interval):
		case <-ctx.Done():
		}
	}
	return nil
}
