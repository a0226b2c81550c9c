package sysrecords

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/route"
)

// shardCounterPrefix is the prefix of the counters of partitioned groups: counter/shard/<keyspace id>.
const shardCounterPrefix = "counter/shard/"

// ShardCounterKey returns the key of the highest allocated shard id of a partitioned group.
func ShardCounterKey(ks base.KeyspaceID) []byte {
	return binary.BigEndian.AppendUint64([]byte(shardCounterPrefix), uint64(ks))
}

// ShardCounterSpan returns the span of the shard counters of all groups.
func ShardCounterSpan() (start, end []byte) { return span(shardCounterPrefix) }

// ShardGroup returns the record of a shard group. If there is none, the error is a *base.Refused.
func ShardGroup(ctx context.Context, r Reader, name string) (*metapb.KeyspaceRecord, error) {
	kv, err := Get(ctx, r, KeyspaceKey(name))
	if err != nil {
		return nil, err
	}
	rec := &metapb.KeyspaceRecord{}
	if err := Decode(kv, rec); err != nil || rec.ShardGroup != nil {
		return rec, err
	}
	return nil, &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  "no shard group " + name,
		Instead: "list the groups with cairn shard-group ls",
	}
}

// FindShard returns the descriptor of a shard from the index. The index lags, so the shard may have ended since. If the
// index does not list the shard, the error is a *base.Refused. The cost is linear in the size of the group.
func FindShard(ctx context.Context, r Reader, group string, id uint32) (*metapb.RangeDescriptor, error) {
	rec, err := ShardGroup(ctx, r, group)
	if err != nil {
		return nil, err
	}
	live, err := IndexedShards(ctx, r, base.KeyspaceID(rec.KeyspaceId))
	if err != nil {
		return nil, err
	}
	for _, d := range live {
		if desc.ShardNumber(d) == id {
			return d, nil
		}
	}
	return nil, NoShard(group, id, live...)
}

// IndexedShards returns the shards of a group according to the index, ordered by id.
func IndexedShards(ctx context.Context, r Reader, ks base.KeyspaceID) ([]*metapb.RangeDescriptor, error) {
	start, end := route.IndexSpan(ks, nil)
	all, err := readIndex(ctx, r, start, end)
	return desc.LiveShards(all), err
}

// KeyspaceOfShard returns the keyspace of the group with a name, or 0 if the group was dropped. A recovery of `sys` can
// lose the record of a group that still works. So without a record, it searches the whole index for a range of that
// group.
func KeyspaceOfShard(ctx context.Context, r Reader, group string, id base.RangeID) (base.KeyspaceID, error) {
	rec, err := ShardGroup(ctx, r, group)
	if _, missing := errors.AsType[*base.Refused](err); !missing {
		if err != nil || rec.State == metapb.KeyspaceState_KEYSPACE_STATE_DROPPING {
			return 0, err
		}
		return base.KeyspaceID(rec.KeyspaceId), nil
	}
	all, err := readIndex(ctx, r, route.IndexPrefix(0), []byte{0} /* no end */)
	for _, d := range all {
		if base.RangeID(d.RangeId) == id {
			return base.KeyspaceID(d.KeyspaceId), nil
		}
	}
	return 0, err
}

// readIndex returns the descriptors in a span of the keyspace `meta`.
func readIndex(ctx context.Context, r Reader, start, end []byte) (all []*metapb.RangeDescriptor, _ error) {
	for {
		req := &pb.RangeRequest{Key: start, RangeEnd: end, Limit: int64(base.IndexPageSize)}
		resp, err := r.Range(ctx, base.KeyspaceMeta, req)
		if err != nil {
			return nil, err
		}
		page, err := DecodeAll[metapb.RangeDescriptor](resp.Kvs)
		all = append(all, page...)
		if err != nil || !resp.More || len(page) == 0 {
			return all, err
		}
		start = append(slices.Clip(resp.Kvs[len(page)-1].Key), 0)
	}
}

// CountShards returns the number of a group's entries in the index.
func CountShards(ctx context.Context, r Reader, ks base.KeyspaceID) (uint32, error) {
	start, end := route.IndexSpan(ks, nil)
	resp, err := r.Range(ctx, base.KeyspaceMeta, &pb.RangeRequest{Key: start, RangeEnd: end, CountOnly: true})
	return uint32(resp.GetCount()), err
}

// NoShard returns the *base.Refused for an id that no live shard has. It names the shard's successors if one of the
// known descriptors lists them.
func NoShard(group string, id uint32, known ...*metapb.RangeDescriptor) error {
	err := &base.Refused{
		For:     base.RefusedUnknown,
		Reason:  fmt.Sprintf("no shard %s/%d", group, id),
		Instead: "list the shards with cairn shard ls " + group,
	}
	for _, d := range known {
		origin := d.GetShard().GetOrigin()
		if origin != nil && d.Shard.Id > id {
			err.Reason = fmt.Sprintf("no shard %s/%d; it may have been split or merged", group, id)
		}
		if !slices.ContainsFunc(origin.GetFrom(), func(p *metapb.ShardPart) bool { return p.Id == id }) {
			continue
		}
		verb := "split"
		if len(origin.From) > 1 {
			verb = "merged"
		}
		var names []string
		for _, p := range origin.To {
			names = append(names, fmt.Sprintf("%s/%d", group, p.Id))
		}
		err.Reason = fmt.Sprintf("shard %s/%d was %s into %s", group, id, verb, strings.Join(names, " and "))
		break
	}
	return err
}
