package shardkv

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// This file implements the optional interface shard.Replacer, for shards that are small enough to be handled within a
// call. A restore (--latest --option file=NAME) loads a JSON object with keys and values. The name is relative to the
// database's directory, and a copy that lacks the file gets the data from the leader. The database has only one format
// so far, so an upgrade just dumps the items and loads them again.

// replace takes one step of a restore or an upgrade.
func (d *DB) replace(ctx context.Context, step shard.Replacement) (shard.Progress, error) {
	r := d.lockCopy(step.Shard, true /* create */)
	defer r.mu.Unlock()
	if ctx.Err() != nil || step.Step == shard.StepFinish {
		return shard.Progress{Done: true}, ctx.Err()
	}
	if r.partitioned() {
		return shard.Progress{Failure: "shardkv restores and upgrades only the shards of a modulo group"}, nil
	}
	if step.Step == shard.StepStop && r.leader != nil {
		r.leader.serving = false
	}
	takeStep := r.restore
	if step.Kind == shard.Upgrade {
		takeStep = r.upgrade
	}
	p, err := takeStep(step, step.Replica == step.Source.Replica)
	p.Done = err == nil
	if err != nil {
		p.Failure = err.Error()
	}
	return p, nil
}

// discard deletes the data that a restore or an upgrade has prepared.
func (d *DB) discard(id shard.ID, replacement uint64) error {
	return d.pebble.Delete(dumpKey(kindPrepared, id, replacement), pebble.Sync)
}

// switchLineage replaces a copy's items by the prepared ones. One batch makes it atomic.
func (d *DB) switchLineage(id shard.ID, e shard.Epoch, l shard.Lineage) error {
	r := d.lockCopy(id, true /* create */)
	defer r.mu.Unlock()
	if r.meta.Lineage == l.ID {
		return nil
	}
	if err := r.acceptEpoch(e); err != nil {
		return err
	}
	b, prepared := d.pebble.NewBatch(), &kvpb.SnapshotResponse{}
	if r.meta.Exists {
		r.stop()
		r.setAside = "the former items are in " + r.keepItems(nil /* note */)
	}
	r.erase(b, kindItems, kindItems+1, kindLog, kindPrepared)
	r.meta, r.leaderEnd, r.keptAt = emptyMeta(), nil, shard.Position{}
	r.meta.Epoch, r.meta.Lineage = uint64(e), l.ID
	if l.Prepared && d.get(d.pebble, dumpKey(kindPrepared, id, l.ID), prepared) {
		r.load(b, prepared)
		r.meta.Exists = true
	}
	r.write(b)
	r.persist()
	return nil
}

func (r *replica) restore(step shard.Replacement, isSource bool) (p shard.Progress, _ error) {
	name := step.Options["file"]
	if step.Options["latest"] == "" || name == "" || len(step.Options) != 2 {
		return p, errors.New("shardkv has no archive: restore it with --latest --option file=NAME")
	}
	raw, err := os.ReadFile(filepath.Join(r.db.dir, name))
	if os.IsNotExist(err) && !isSource {
		return shard.Progress{Skipped: true}, nil
	} else if err != nil {
		return p, err
	}
	p.Result = fmt.Sprintf("%x", sha256.Sum256(raw))
	if step.Result != "" && step.Result != p.Result {
		return p, fmt.Errorf("%s differs from the file that was checked first", name)
	}
	var values map[string]string
	if err := json.Unmarshal(raw, &values); err != nil || step.Step != shard.StepComplete {
		return p, err
	}
	dump := &kvpb.SnapshotResponse{Meta: &kvpb.Meta{Last: &kvpb.Position{Offset: 1}, Committed: 1}}
	for k, v := range values {
		dump.Items = append(dump.Items, encode(&kvpb.Item{Key: []byte(k), Value: []byte(v), Created: 1}))
		dump.Meta.Bytes += int64(len(k) + len(v))
	}
	return p, r.db.pebble.Set(dumpKey(kindPrepared, r.id, step.ID), encode(dump), pebble.Sync)
}

func (r *replica) upgrade(step shard.Replacement, isSource bool) (p shard.Progress, _ error) {
	end := fmt.Sprint(position(r.meta.Last))
	switch {
	case isSource && !r.leadsAt(uint64(step.Epoch)): // after a restart, it may lack records that its followers have
		return p, errNotLeader
	case step.Step != shard.StepComplete:
		return p, nil
	case !isSource && end != step.Result:
		return shard.Progress{Skipped: true}, nil
	}
	p.Result = end
	return p, r.db.pebble.Set(dumpKey(kindPrepared, r.id, step.ID), encode(r.dump()), pebble.Sync)
}

// dump returns the items as of the end of the log. It leaves the copy unchanged.
func (r *replica) dump() *kvpb.SnapshotResponse {
	b, stored := r.db.pebble.NewIndexedBatch(), r.meta
	defer b.Close()
	defer func() { r.meta = stored }()
	for r.meta = proto.CloneOf(stored); r.meta.Applied < r.meta.Last.Offset; {
		r.meta.Applied++
		txn := &kvpb.Txn{}
		must(proto.Unmarshal(r.record(r.meta.Applied).Txn, txn))
		r.execute(b, txn)
	}
	dump := &kvpb.SnapshotResponse{Meta: &kvpb.Meta{Last: r.meta.Last, Committed: r.meta.Applied, Bytes: r.meta.Bytes}}
	for v := range r.db.encodedItems(b, r.extents()) {
		dump.Items = append(dump.Items, slices.Clone(v))
	}
	return dump
}

func dumpKey(kind uint32, id shard.ID, replacement uint64) []byte {
	return binary.BigEndian.AppendUint64(key(kind, id), replacement)
}
