package chore

import (
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// This file has the steps of the scripts that use cluster.SpareShard. Each run of a script writes below a new prefix,
// so that the late writes of earlier runs do not matter.

// ledgerPrefix marks the keys of operator.ledger.
const ledgerPrefix = "ledger"

// takeSpareShard makes sure that no restore of an earlier run can still replace the data.
func (o *operator) takeSpareShard(ctx context.Context) error {
	o.vars["repository"] = "../../" + cluster.RepositoryDir // relative to Node.DatabaseDir
	return errors.Join(os.RemoveAll(o.cluster.Repository()), o.endOperations(ctx))
}

// put returns a step that writes a key.
func put(key string) func(*operator, context.Context) error {
	return func(o *operator, ctx context.Context) error {
		ctx, cancel := o.cluster.WithTimeout(ctx, confirmTimeout)
		defer cancel()
		txn := &kvpb.Txn{Puts: []*kvpb.Item{{Key: []byte(o.expand("$name/" + key))}}}
		return cluster.OnlyError(o.cluster.Group.KV.Do(ctx, cluster.SpareShard, txn))
	}
}

// readSpareShard returns the keys of this run, without those of the ledger. It checks that the latter all exist.
func (o *operator) readSpareShard(ctx context.Context) (string, error) {
	prefix := o.expand("$name/")
	txn := &kvpb.Txn{ReadFrom: []byte(prefix), ReadTo: cluster.PrefixEnd(prefix)}
	result, err := o.cluster.Group.KV.Do(ctx, cluster.SpareShard, txn)
	for ; err != nil; result, err = o.cluster.Group.KV.Do(ctx, cluster.SpareShard, txn) {
		if !cluster.Sleep(ctx, cluster.PollInterval) {
			return "", err
		}
	}
	var keys []string
	for _, item := range result.Items {
		keys = append(keys, strings.TrimPrefix(string(item.Key), prefix))
	}
	for _, key := range o.ledger {
		if !slices.Contains(keys, key) {
			return "", wrongf("%s has lost the acknowledged write of %s", o.vars["shard"], prefix+key)
		}
	}
	keys = slices.DeleteFunc(keys, func(key string) bool { return strings.HasPrefix(key, ledgerPrefix) })
	return strings.Join(keys, ","), nil
}

// writeAndCancel adds keys to the ledger, and calls cancelSometimes. The pauses grow, so that most writes race with the
// steps of an operation.
func (o *operator) writeAndCancel(ctx context.Context, r *base.Rand) {
	written := make(chan struct{})
	go func() {
		defer close(written)
		for pause := time.Millisecond; cluster.Sleep(ctx, pause); pause += pause / 4 {
			if key := o.cluster.NewName(ledgerPrefix); put(key)(o, ctx) == nil {
				o.ledger = append(o.ledger, key)
			}
		}
	}()
	o.cancelSometimes(ctx, r)
	<-written
}

func (o *operator) cancelSometimes(ctx context.Context, r *base.Rand) {
	if cluster.OneIn(r, 3) && cluster.Sleep(ctx, o.cluster.ScaleTimeout(time.Millisecond<<r.Int63n(8))) {
		o.cancelled = true
		_ = o.endOperations(ctx) // the command reports the outcome
	}
}

// loseCopies leaves the spare shard with one copy, which lacks the last write. It deletes the data of a second copy.
// The third copy either loses its data too, or stays down for now.
func (o *operator) loseCopies(ctx context.Context) error {
	c := o.cluster
	if err := c.AwaitQuiet(ctx); err != nil { // each copy has every write, and none is moving
		return err
	}
	var holders []*cluster.Node
	for _, n := range c.StorageNodes(o.rand) {
		for _, member := range c.Group.Route(cluster.SpareShard).Copies {
			if member.Endpoint == n.Endpoint {
				holders = append(holders, n)
			}
		}
	}
	err := errors.Join(holders[0].Stop(), put("b")(o, ctx))
	err = errors.Join(err, c.LosePower(holders[1].Index), c.LosePower(holders[2].Index))
	for _, n := range holders[1:cluster.OneOf(o.rand, 2, 3)] {
		err = errors.Join(err, os.RemoveAll(n.DatabaseDir()), n.Start())
	}
	return errors.Join(err, holders[0].Start())
}

// loseAndRecover calls loseCopies and cairn shard recover, which a crash may interrupt. The shard must continue with
// the data of the surviving copy, and must keep that history after it has regained its copies.
func (o *operator) loseAndRecover(ctx context.Context) error {
	if err := o.loseCopies(ctx); err != nil {
		return err
	}
	c, line := o.cluster, "shard recover %s --accept-data-loss"
	ctx, cancel := c.WithTimeout(ctx, 3*cluster.OperationTimeout)
	defer cancel()
	if err := c.RetryCommand(ctx, o.rand, line, o.vars["shard"]); err != nil {
		return err
	}
	cluster.Sleep(ctx, time.Millisecond<<o.rand.Int63n(11))
	if n := cluster.OneOf(o.rand, c.Nodes...); n.Running() && cluster.OneIn(o.rand, 2) {
		if err := errors.Join(c.LosePower(n.Index), n.Start()); err != nil {
			return err
		}
	}
	// On more than three nodes, a new copy may have received the last write.
	claim := row{line: "shard recover $shard", want: "a(,b)?"}
	if c.Len() == cluster.Zones {
		claim.want = "a"
	}
	err := o.checkClaim(ctx, claim)
	if err == nil {
		err = put("c")(o, ctx)
	}
	for _, n := range c.Nodes {
		err = errors.Join(err, n.Start())
	}
	// Other shards may have lost their majority too. A recovery may wait for lost copies, so they recover concurrently.
	var others errgroup.Group
	for _, id := range c.Group.Shards {
		r := base.NewRand(o.rand.Uint64())
		others.Go(func() error {
			for c.Group.Probe(ctx, id) != nil && cluster.Sleep(ctx, time.Second) {
				_, _ = c.RunCLI(ctx, r, line, c.Group.ShardName(id)) // the next probe tells whether it has worked
				cluster.Sleep(ctx, cluster.ChangeTimeout)
			}
			return ctx.Err()
		})
	}
	if err = errors.Join(err, others.Wait()); err != nil {
		return err
	}
	claim.want += ",c"
	return errors.Join(c.WaitReplicated(ctx), c.AwaitHealth(ctx), o.checkClaim(ctx, claim))
}
