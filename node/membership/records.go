package membership

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// UpdateRecord updates a node's record in `sys` by compare-and-swap. decide gets the current record and returns the new
// one, or an equal one if nothing has to change. UpdateRecord calls decide again after a conflict and after an
// ambiguous result, so decide must recognize its own earlier write. It returns the last result of decide.
func UpdateRecord(
	ctx context.Context, c sysrecords.KV, id base.NodeID, decide func(*metapb.NodeRecord) (*metapb.NodeRecord, error),
) (*metapb.NodeRecord, error) {
	for range registrarTries {
		kv, err := sysrecords.Get(ctx, c, sysrecords.NodeKey(uint64(id)))
		if err != nil {
			return nil, err
		}
		if kv.ModRevision == 0 {
			return nil, &base.Refused{
				For:     base.RefusedUnknown,
				Reason:  fmt.Sprintf("unknown node %s", id),
				Instead: "list the nodes with cairn node ls",
			}
		}
		before := &metapb.NodeRecord{}
		if err := sysrecords.Decode(kv, before); err != nil {
			return nil, err
		}
		after, err := decide(before)
		if err != nil || proto.Equal(after, before) {
			return after, err
		}
		var t sysrecords.Txn
		t.IfModRevision(kv.Key, kv.ModRevision)
		t.PutMessage(kv.Key, after)
		done, err := t.Commit(ctx, c)
		var ambiguous *base.Ambiguous
		switch {
		case err == nil && done:
			return after, nil
		case err != nil && (!errors.As(err, &ambiguous) || ctx.Err() != nil):
			return nil, err
		}
	}
	return nil, &base.Throttled{What: "changes of the record of " + id.String(), RetryAfter: joinRetryMax}
}
