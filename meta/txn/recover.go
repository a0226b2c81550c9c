package txn

import (
	"bytes"
	"errors"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
)

// Unfinished is the intent or the record of a transaction in one range. Exactly one of them is set.
type Unfinished struct {
	Keyspace base.KeyspaceID
	Intent   *kvpb.TxnPrepare
	Record   *kvpb.TxnResolve
}

// Recover finishes a transaction whose coordinator may have failed. It may run any number of times, on any node, and
// concurrently with the coordinator.
//
// For an intent, Recover tries to abort the transaction in the anchor range. If the transaction has already committed,
// the anchor range returns the outcome instead. Recover then resolves the intent accordingly. For a commit record, it
// resolves the transaction in all ranges.
func Recover(x Executor, u Unfinished) error {
	if u.Record != nil {
		_, err := resolveOthers(x, u.Record)
		return err
	}
	r := x.ProposeAll([]Proposal{abort(u.Intent.Id, u.Intent.Anchor)})[0]
	if r.Err != nil {
		return r.Err
	}
	outcome := r.Response.(*kvpb.TxnResolveResponse).Recorded
	if outcome == nil && bytes.Equal(u.Intent.Start, u.Intent.Anchor) {
		return nil
	}
	return x.ProposeAll([]Proposal{resolve(u.Intent.Id, u.Intent.Start, outcome)})[0].Err
}

// resolveOthers resolves a committed transaction in the ranges that its record lists. It deletes the record once no
// range needs it.
func resolveOthers(x Executor, record *kvpb.TxnResolve) (resolved []*kvpb.TxnResolveResponse, err error) {
	if len(record.Others) == 0 {
		return nil, nil
	}
	var round []Proposal
	for _, key := range record.Others {
		round = append(round, resolve(record.Id, key, record.Outcome))
	}
	for i, r := range x.ProposeAll(round) {
		// A replica cannot answer if it is removed while the intent waits for its turn. A second resolve does no harm.
		if isAmbiguous(r.Err) && !errors.Is(r.Err, eval.ErrResponseTooLarge) {
			r = x.ProposeAll(round[i : i+1])[0]
		}
		if r.Err != nil {
			return nil, r.Err
		}
		resolved = append(resolved, r.Response.(*kvpb.TxnResolveResponse))
	}
	x.Post(Proposal{
		record.Key,
		&kvpb.Command{Body: &kvpb.Command_TxnForget{TxnForget: &kvpb.TxnForget{Id: record.Id, Key: record.Key}}},
	})
	return resolved, nil
}
