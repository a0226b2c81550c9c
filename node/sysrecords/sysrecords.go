// Package sysrecords reads and changes records in `sys` by compare-and-set: one transaction changes several records if
// none of them has changed since it was read. `sys` is always a single range, so each such change is atomic. This
// package is the only place that knows the keys of records.
package sysrecords

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Reader reads keys linearizably.
type Reader interface {
	Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error)
}

// KV reads and writes keys. It returns the errors of internal/base. node/router implements it.
type KV interface {
	Reader
	Write(ctx context.Context, ks base.KeyspaceID, key []byte, cmd *kvpb.Command) (proto.Message, error)
}

// Get reads a record linearizably. If it does not exist, ModRevision is 0.
func Get(ctx context.Context, c Reader, key []byte) (*mvccpb.KeyValue, error) {
	resp, err := c.Range(ctx, base.KeyspaceSys, &pb.RangeRequest{Key: key})
	if err != nil {
		return nil, err
	}
	if len(resp.Kvs) == 0 {
		return &mvccpb.KeyValue{Key: key}, nil
	}
	return resp.Kvs[0], nil
}

// List reads the records in [start, end), sorted by key.
func List(ctx context.Context, c Reader, start, end []byte) ([]*mvccpb.KeyValue, error) {
	resp, err := c.Range(ctx, base.KeyspaceSys, &pb.RangeRequest{Key: start, RangeEnd: end})
	if err != nil {
		return nil, err
	}
	return resp.Kvs, nil
}

// Decode decodes a record's value.
func Decode(kv *mvccpb.KeyValue, into proto.Message) error {
	if err := proto.Unmarshal(kv.Value, into); err != nil {
		return &base.Corruption{Where: fmt.Sprintf("record %q", kv.Key), Cause: err}
	}
	return nil
}

// message is the pointer type of a generated message.
type message[T any] interface {
	*T
	proto.Message
}

// DecodeAll decodes the values of records.
func DecodeAll[T any, M message[T]](kvs []*mvccpb.KeyValue) ([]M, error) {
	out := make([]M, len(kvs))
	for i, kv := range kvs {
		out[i] = new(T)
		if err := Decode(kv, out[i]); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// readAll reads and decodes the records with a prefix, sorted by key.
func readAll[T any, M message[T]](ctx context.Context, r Reader, prefix string) ([]M, error) {
	start, end := span(prefix)
	kvs, err := List(ctx, r, start, end)
	if err != nil {
		return nil, err
	}
	return DecodeAll[T, M](kvs)
}

// Serializable returns a Reader for serializable reads, as in etcd: any replica may answer, and it may lag behind.
func Serializable(r Reader) Reader { return serializable{r} }

type serializable struct{ Reader }

func (s serializable) Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	req.Serializable = true
	return s.Reader.Range(ctx, ks, req)
}

// Snapshot is a Reader that makes all reads at the revision of its first read. It is not safe for concurrent use.
type Snapshot struct {
	Reader
	Revision int64
}

// Range implements Reader.
func (s *Snapshot) Range(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	req.Revision = s.Revision
	resp, err := s.Reader.Range(ctx, ks, req)
	if s.Revision == 0 {
		s.Revision = resp.GetHeader().GetRevision()
	}
	return resp, err
}

// Txn is a transaction on records of `sys`.
type Txn struct {
	txn pb.TxnRequest
	err error
}

// IfModRevision adds the condition that the record's mod revision equals revision. A missing record has revision 0.
func (t *Txn) IfModRevision(key []byte, revision int64) {
	t.txn.Compare = append(t.txn.Compare, &pb.Compare{Key: key, Target: pb.Compare_MOD, Result: pb.Compare_EQUAL,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}})
}

// IfAbsent adds the condition that the record does not exist.
func (t *Txn) IfAbsent(key []byte) { t.IfModRevision(key, 0) }

// IfNotWrittenAfter adds the condition that no record in [start, end) was written after revision. A nil
// end selects the record at start.
func (t *Txn) IfNotWrittenAfter(revision int64, start, end []byte) {
	t.txn.Compare = append(t.txn.Compare, &pb.Compare{
		Key:         start,
		RangeEnd:    end,
		Target:      pb.Compare_MOD,
		Result:      pb.Compare_LESS,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: revision + 1},
	})
}

// Put writes a value. The key must belong to one of the Kinds.
func (t *Txn) Put(key, value []byte) {
	_, known := KindOf(key)
	assert.Debug(known, "the record %q is missing in sysrecords.Kinds", key)
	t.txn.Success = append(t.txn.Success, &pb.RequestOp{
		Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value}},
	})
}

// PutMessage writes a protobuf message.
func (t *Txn) PutMessage(key []byte, m proto.Message) {
	value, err := proto.Marshal(m)
	if err != nil && t.err == nil {
		t.err = err
	}
	t.Put(key, value)
}

// Delete deletes a record.
func (t *Txn) Delete(key []byte) { t.DeleteSpan(key, nil /* end */) }

// DeleteSpan deletes the records in [start, end). IsStored does not check more than the key start.
func (t *Txn) DeleteSpan(start, end []byte) {
	req := &pb.DeleteRangeRequest{Key: start, RangeEnd: end}
	t.txn.Success = append(t.txn.Success, &pb.RequestOp{
		Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: req},
	})
}

// Commit executes the transaction. It returns false and changes nothing if a condition is not met.
func (t *Txn) Commit(ctx context.Context, c KV) (bool, error) {
	if t.err != nil {
		return false, t.err
	}
	raw, err := proto.Marshal(&t.txn)
	if err != nil {
		return false, err
	}
	var key []byte // all keys are in one range
	if len(t.txn.Compare) > 0 {
		key = t.txn.Compare[0].Key
	}
	msg, err := c.Write(ctx, base.KeyspaceSys, key, &kvpb.Command{Body: &kvpb.Command_Txn{Txn: raw}})
	if err != nil {
		return false, err
	}
	resp, ok := msg.(*pb.TxnResponse)
	if !ok {
		return false, fmt.Errorf("transaction on sys: unexpected response %T", msg)
	}
	return resp.Succeeded, nil
}

// IsStored reports whether all records are as the transaction would leave them.
func (t *Txn) IsStored(ctx context.Context, r Reader) (bool, error) {
	for _, op := range t.txn.Success {
		put := op.GetRequestPut()
		key := put.GetKey()
		if put == nil {
			key = op.GetRequestDeleteRange().Key
		}
		kv, err := Get(ctx, r, key)
		if err != nil {
			return false, err
		}
		if exists := kv.ModRevision != 0; exists != (put != nil) || !bytes.Equal(kv.Value, put.GetValue()) {
			return false, nil
		}
	}
	return true, nil
}

// Counter returns the last number that a counter has allocated. If the record does not exist yet, it returns first-1.
func Counter(kv *mvccpb.KeyValue, first uint64) (uint64, error) {
	if kv.ModRevision == 0 {
		return first - 1, nil
	}
	if len(kv.Value) != 8 {
		return 0, &base.Corruption{
			Where: fmt.Sprintf("counter %q", kv.Key),
			Cause: fmt.Errorf("invalid length of %d bytes", len(kv.Value)),
		}
	}
	return binary.BigEndian.Uint64(kv.Value), nil
}

// PutCounter writes a counter.
func (t *Txn) PutCounter(key []byte, last uint64) {
	t.Put(key, binary.BigEndian.AppendUint64(nil, last))
}

// AllocateIDs allocates n consecutive ids of a counter, which starts at first, and returns the lowest. Ids may be
// skipped.
func AllocateIDs(ctx context.Context, c KV, key []byte, first, n uint64) (uint64, error) {
	for {
		kv, err := Get(ctx, c, key)
		if err != nil {
			return 0, err
		}
		last, err := Counter(kv, first)
		if err != nil {
			return 0, err
		}
		var t Txn
		t.IfModRevision(key, kv.ModRevision)
		t.PutCounter(key, last+n)
		if ok, err := t.Commit(ctx, c); ok || err != nil {
			return last + 1, err
		}
	}
}
