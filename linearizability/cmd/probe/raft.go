package main

import (
	"context"
	"errors"
	"log/slog"
	"path/filepath"

	"github.com/cairndb/cairn"
	"github.com/cairndb/cairn/linearizability/raftprobe"
	"github.com/cairndb/cairn/shard/agent"
)

// runRaft is the command "probe serve --raft-ledger".
func (o *options) runRaft(ctx context.Context, log *slog.Logger) error {
	db, err := raftprobe.Open(raftprobe.Config{
		Dir:        filepath.Join(o.dir, "data"),
		Endpoint:   o.listen,
		Ledger:     raftprobe.Ledger(o.ledger),
		Repository: o.repository,
		Logger:     log,
	})
	if err != nil {
		return err
	}
	o.node.Logger, o.node.Shards = log, []cairn.ShardGroup{{Name: o.group, Endpoint: o.listen, Raft: db}}
	if o.socket == "" {
		err = o.runNode(ctx)
	} else {
		err = agent.ServeRaft(ctx, o.socket, db)
	}
	if errors.Is(err, context.Canceled) {
		err = nil
	}
	if err == nil || errors.Is(err, errRestart) { // otherwise the node may still be calling the database
		db.Close()
	}
	return err
}
