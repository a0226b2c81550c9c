package sysrecords

import (
	"context"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// drillPrefix starts the keys drill/<keyspace id>/<shard>, whose numbers are decimal.
const drillPrefix = "drill/"

// Drills returns the records of all shards that have had a drill. Some may belong to groups that were dropped.
func Drills(ctx context.Context, r Reader) ([]*metapb.DrillRecord, error) {
	return readAll[metapb.DrillRecord](ctx, r, drillPrefix)
}

// DrillKey returns the key of a shard's metapb.DrillRecord.
func DrillKey(ks base.KeyspaceID, shard uint32) []byte {
	start, _ := DrillSpan(ks)
	return fmt.Append(start, shard)
}

// DrillSpan returns the span of the records of a group's drills.
func DrillSpan(ks base.KeyspaceID) (start, end []byte) {
	return span(fmt.Sprintf("%s%d/", drillPrefix, uint64(ks)))
}
