package raftprobe

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// items is the state machine of a shard. It replaces an item instead of changing it, so results may share them.
type items map[string]*kvpb.Item

// Do implements kvpb.ShardKVServer for a group that is not partitioned.
func (d *DB) Do(ctx context.Context, req *kvpb.DoRequest) (*kvpb.DoResponse, error) {
	m := d.member(shard.ID(req.Shard))
	if m == nil {
		return &kvpb.DoResponse{}, nil
	}
	if req.Stale {
		result, err := m.readStale(ctx, req.Txn)
		return &kvpb.DoResponse{Result: result}, err
	}
	if delay := time.Duration(d.commitDelay.Load()); delay > 0 {
		sleep(ctx, delay)
	}
	for deadline := time.Now().Add(leaderWait); ; {
		result, err := m.execute(ctx, req.Txn)
		if err != nil && !errors.Is(err, errNotLeader) {
			return nil, err
		}
		if err == nil {
			m.requests.Add(1)
			return &kvpb.DoResponse{Result: result}, nil
		}
		leader := m.leader()
		if leader.GetEpoch() > req.Epoch || time.Now().After(deadline) || !sleep(ctx, leaderWait/10) {
			return &kvpb.DoResponse{Leader: leader}, nil
		}
	}
}

// execute runs the transaction of an entry. The index of that entry is its revision.
func (all items) execute(e *raftpb.Entry) *kvpb.Result {
	txn, index := &kvpb.Txn{}, e.GetIndex()
	must(proto.Unmarshal(e.Data[proposalIDBytes:], txn))
	result := &kvpb.Result{Offset: index, Epoch: e.GetTerm()}
	result.Succeeded = !slices.ContainsFunc(txn.Conditions, all.violates)
	if result.Succeeded {
		result.Deleted = all.write(txn, index)
	}
	result.Items = all.read(txn)
	return result
}

func (all items) violates(condition *kvpb.Item) bool {
	item := all[string(condition.Key)]
	if len(condition.Value) > 0 {
		return !bytes.Equal(item.GetValue(), condition.Value)
	}
	return item.GetModified() != condition.Modified
}

func (all items) write(txn *kvpb.Txn, index uint64) (deleted int64) {
	for _, put := range txn.Puts {
		item := &kvpb.Item{Key: put.Key, Value: put.Value, Created: index, Modified: index, Version: 1}
		if old := all[string(put.Key)]; old != nil {
			item.Created, item.Version = old.Created, old.Version+1
		}
		all[string(put.Key)] = item
	}
	for _, key := range txn.Deletes {
		if all[string(key)] != nil {
			delete(all, string(key))
			deleted++
		}
	}
	return deleted
}

func (all items) read(txn *kvpb.Txn) (found []*kvpb.Item) {
	for key, item := range all {
		if string(txn.GetReadFrom()) <= key && key < string(txn.GetReadTo()) {
			found = append(found, item)
		}
	}
	slices.SortFunc(found, func(a, b *kvpb.Item) int { return bytes.Compare(a.Key, b.Key) })
	return found
}

func (all items) snapshot(index, term uint64, config *raftpb.ConfState) *raftpb.Snapshot {
	return &raftpb.Snapshot{
		Data:     encode(&kvpb.Result{Items: slices.Collect(maps.Values(all))}),
		Metadata: &raftpb.SnapshotMetadata{Index: &index, Term: &term, ConfState: config},
	}
}

func decodeItems(snapshot []byte) items {
	list, all := &kvpb.Result{}, items{}
	must(proto.Unmarshal(snapshot, list))
	for _, item := range list.Items {
		all[string(item.Key)] = item
	}
	return all
}
