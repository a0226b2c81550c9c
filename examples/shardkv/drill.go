package shardkv

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
)

// This file implements the optional interface shard.Driller. Each step is a request as a client would send it.

// The scratch area is the keys in [drillStart, drillEnd), which clients must not use. The key drillStart has the ID of
// the drill that owns the area. The other keys add the number of a row to it.
const (
	drillStart = "\x00cairn-drill/"
	drillEnd   = "\x00cairn-drill0"
)

// Drill implements shard.Driller.
func (d *DB) Drill(ctx context.Context, call shard.DrillCall) (answer shard.DrillAnswer, err error) {
	owner := []*kvpb.Item{{Key: []byte(drillStart), Value: binary.BigEndian.AppendUint64(nil, call.ID)}}
	switch call.Step {
	case shard.DrillBegin:
		if err := d.clearScratchArea(ctx, call.Shard); err != nil {
			return answer, err
		}
		_, err = d.doInScratchArea(ctx, call.Shard, &kvpb.Txn{Puts: owner})
	case shard.DrillWrite:
		row := &kvpb.Item{Key: binary.BigEndian.AppendUint64([]byte(drillStart), call.Row)}
		_, err = d.doInScratchArea(ctx, call.Shard, &kvpb.Txn{Conditions: owner, Puts: []*kvpb.Item{row}})
	case shard.DrillRead:
		var items []*kvpb.Item
		read := &kvpb.Txn{Conditions: owner, ReadFrom: []byte(drillStart), ReadTo: []byte(drillEnd)}
		items, err = d.doInScratchArea(ctx, call.Shard, read)
		for _, item := range items {
			if row := item.Key[len(drillStart):]; len(row) == 8 {
				answer.Rows = append(answer.Rows, binary.BigEndian.Uint64(row))
			}
		}
	case shard.DrillEnd:
		err = d.clearScratchArea(ctx, call.Shard)
	default:
		answer = shard.DrillAnswer{Done: true, Refusal: "shardkv has no archive"}
	}
	return answer, err
}

// clearScratchArea deletes the owner first, so that no late write can add a row.
func (d *DB) clearScratchArea(ctx context.Context, id shard.ID) error {
	first := &kvpb.Txn{Deletes: [][]byte{[]byte(drillStart)}, ReadFrom: []byte(drillStart), ReadTo: []byte(drillEnd)}
	rows, err := d.doInScratchArea(ctx, id, first)
	if err != nil {
		return err
	}
	for batch := range slices.Chunk(rows, drillDeletes) {
		txn := &kvpb.Txn{}
		for _, row := range batch {
			txn.Deletes = append(txn.Deletes, row.Key)
		}
		if _, err := d.doInScratchArea(ctx, id, txn); err != nil {
			return err
		}
	}
	return nil
}

// doInScratchArea runs a transaction on the local copy, and returns the items that it has read.
func (d *DB) doInScratchArea(ctx context.Context, id shard.ID, txn *kvpb.Txn) ([]*kvpb.Item, error) {
	resp, err := guardResult(ctx, d, func(ctx context.Context) (*kvpb.DoResponse, error) {
		return d.do(ctx, &kvpb.DoRequest{Shard: uint32(id), Txn: txn})
	})
	switch {
	case err != nil:
		return nil, err
	case resp.Result == nil:
		return nil, errNotLeader
	case !resp.Result.Succeeded:
		return nil, errors.New("the scratch area of this drill no longer exists")
	}
	return resp.Result.Items, nil
}
