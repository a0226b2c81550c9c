package chore

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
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
		_, err := o.cluster.Group.KV.Do(ctx, cluster.SpareShard, txn)
		if err == nil && !strings.HasPrefix(key, ledgerPrefix) {
			o.written = append(o.written, key)
		}
		return err
	}
}

// errDeleted is the violation of the law that checkNothingDeleted checks.
var errDeleted = errors.New("the last copy of an acknowledged write was deleted")

// checkNothingDeleted checks that each acknowledged write is in the shard, or in data that some node has set aside. It
// waits for that, because a node that was down sets its data aside when it returns.
func (o *operator) checkNothingDeleted(ctx context.Context) error {
	deadline := time.Now().Add(o.cluster.ScaleTimeout(confirmTimeout))
	for {
		state, err := o.read(ctx, view{})
		i := slices.IndexFunc(o.written, func(key string) bool {
			return !slices.Contains(strings.Split(state, ","), key) && !o.isSetAside(key)
		})
		if err != nil || i < 0 {
			return err
		}
		if time.Now().After(deadline) || !cluster.Sleep(ctx, time.Second) {
			return fmt.Errorf("%w: %s", errDeleted, o.expand("$name/"+o.written[i]))
		}
	}
}

// isSetAside reports whether the database has a key in one of the files that it has set aside.
func (o *operator) isSetAside(key string) bool {
	stored := []byte(o.expand("$name/" + key))
	if !o.cluster.Config.SelfElecting {
		stored, _ = json.Marshal(stored) // never fails
	}
	for _, n := range o.cluster.Nodes {
		files, _ := filepath.Glob(filepath.Join(n.DatabaseDir(), "set-aside-*")) // the pattern is valid
		for _, file := range files {
			if content, err := os.ReadFile(file); err == nil && bytes.Contains(content, stored) {
				return true
			}
		}
	}
	return false
}

// rebuildCopy rebuilds a follower of a random shard. The workloads notice if that loses a write.
func (o *operator) rebuildCopy(ctx context.Context) error {
	c := o.cluster
	ctx, cancel := c.WithTimeout(ctx, cluster.OperationTimeout)
	defer cancel()
	name := c.Group.ShardName(cluster.OneOf(o.rand, c.Group.Shards...))
	for {
		record, err := c.NodeRecord(ctx, cluster.OneOf(o.rand, c.Nodes...))
		if err == nil { // the command refuses a leader, and a node without a copy
			_, err = c.RunCLI(ctx, o.rand, "shard rebuild %s --node n%d --wait", name, record.NodeId)
		}
		if err == nil || !cluster.Sleep(ctx, cluster.PollInterval) {
			return err
		}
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

// writeAndCancel calls writeLedger and cancelSometimes at the same time.
func (o *operator) writeAndCancel(ctx context.Context, r *base.Rand) {
	written := make(chan struct{})
	go func() {
		defer close(written)
		o.writeLedger(ctx, nil /* rand */)
	}()
	o.cancelSometimes(ctx, r)
	<-written
}

// writeLedger adds keys to the ledger. The pauses grow, so that most writes race with the steps of an operation.
func (o *operator) writeLedger(ctx context.Context, _ *base.Rand) {
	for pause := time.Millisecond; cluster.Sleep(ctx, pause); pause += pause / 4 {
		if key := o.cluster.NewName(ledgerPrefix); put(key)(o, ctx) == nil {
			o.ledger = append(o.ledger, key)
		}
	}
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
	lost := holders[1:cluster.OneOf(o.rand, 2, 3)]
	if len(lost) == 2 || c.Len() > cluster.Zones { // with more nodes, a new copy may have acknowledged the write
		o.written = slices.DeleteFunc(o.written, func(key string) bool { return key == "b" })
	}
	for _, n := range lost {
		err = errors.Join(err, os.RemoveAll(n.DatabaseDir()), n.Start())
	}
	return errors.Join(err, holders[0].Start())
}

// loseAndRecover calls rebuildCopy, loseCopies and cairn shard recover, which a crash may interrupt. The shard must
// continue with the data of the surviving copy, and must keep that history after it has regained its copies.
func (o *operator) loseAndRecover(ctx context.Context) error {
	if err := o.rebuildCopy(ctx); err != nil {
		return err
	}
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
	if err := errors.Join(c.WaitReplicated(ctx), c.AwaitHealth(ctx), o.checkClaim(ctx, claim)); err != nil {
		return err
	}
	err = o.checkNothingDeleted(ctx)
	if errors.Is(err, errDeleted) {
		return wrongf("cairn shard recover: %v", err)
	}
	return errors.Join(err, o.deleteKept(ctx), o.checkClaim(ctx, claim))
}

// deleteKept deletes one random part of the data that was set aside, and checks that all other parts remain.
func (o *operator) deleteKept(ctx context.Context) error {
	type kept struct {
		Node           uint64
		Name, Location string
	}
	var all []kept
	if err := o.cluster.RunCLIJSON(ctx, o.rand, &all, "shard kept ls"); err != nil || len(all) == 0 {
		return err
	}
	victim := cluster.OneOf(o.rand, all...)
	if _, err := o.cluster.RunCLI(ctx, o.rand, "shard kept rm %s --node n%d", victim.Name, victim.Node); err != nil {
		return err
	}
	for _, k := range all {
		if _, err := os.Stat(k.Location); (err == nil) == (k == victim) {
			return wrongf("cairn shard kept rm %s: got the error %v for %s", victim.Name, err, k.Location)
		}
	}
	return nil
}
