package sysrecords

import (
	"context"
	"encoding/binary"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// nodePrefix is the prefix of the node records: node/<id>. Ids are encoded in eight bytes, so that keys sort by id.
const nodePrefix = "node/"

// NodeKey returns the key of a node's record.
func NodeKey(id uint64) []byte { return binary.BigEndian.AppendUint64([]byte(nodePrefix), id) }

// NodeSpan returns the span of all node records. The values are metapb.NodeRecord.
func NodeSpan() (start, end []byte) { return span(nodePrefix) }

// NodeCounterKey returns the key of the highest allocated node id. It is absent until a second node joins.
func NodeCounterKey() []byte { return []byte("counter/node") }

// Nodes returns all node records, ordered by id.
func Nodes(ctx context.Context, r Reader) ([]*metapb.NodeRecord, error) {
	return readAll[metapb.NodeRecord](ctx, r, nodePrefix)
}

// NodesChangedAfter reads the records of nodes that were written after a revision. It also returns the revision of the
// read, which may be lower than the given revision if a lagging replica has served the read.
func NodesChangedAfter(ctx context.Context, r Reader, revision int64) ([]*metapb.NodeRecord, int64, error) {
	start, end := NodeSpan()
	resp, err := r.Range(ctx, base.KeyspaceSys, &pb.RangeRequest{
		Key:            start,
		RangeEnd:       end,
		MinModRevision: revision + 1,
	})
	if err != nil {
		return nil, 0, err
	}
	records, err := DecodeAll[metapb.NodeRecord](resp.Kvs)
	return records, resp.Header.GetRevision(), err
}

// FounderID is the id of the node that bootstraps a cluster. The counter starts above it.
const FounderID = 1
