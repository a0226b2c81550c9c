package eval

import (
	"bytes"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// Applier applies a series of commands to an indexed batch and reuses an iterator for key lookups. While it is open,
// all data written to the batch must go through it. Close it before the batch is committed or closed. It is not safe
// for concurrent use.
type Applier struct {
	batch    engine.Batch
	finder   finder
	latest   *LatestVersions // latest-version cache; nil disables it
	meter    batchMeter
	key, val []byte // scratch
}

// NewApplier returns an Applier for an indexed batch. The caller keeps ownership of the batch.
func NewApplier(b engine.Batch) *Applier { return &Applier{batch: b, finder: finder{reader: b}} }

// Batch returns the batch to which the Applier writes.
func (p *Applier) Batch() engine.Batch { return p.batch }

// UseCache makes the Applier consult the cache before the batch, and keep the cache up to date. If the batch is not
// committed, the caller must discard the cache.
func (p *Applier) UseCache(cache *LatestVersions) { p.latest = cache }

// Close releases the iterator. It does not close the batch.
func (p *Applier) Close() error { return p.finder.close() }

// Apply applies a single command with its own Applier.
func Apply(b engine.Batch, env *Env, cmd *kvpb.Command) (proto.Message, error) {
	p := NewApplier(b)
	resp, err := p.Apply(env, cmd)
	if cerr := p.Close(); err == nil && cerr != nil {
		return nil, cerr
	}
	return resp, err
}

// Apply evaluates an etcd command and writes its effects. The response is nil unless env.WantResponse is set. If
// Refused(err) is true, nothing was written and env is unchanged.
func (p *Applier) Apply(env *Env, cmd *kvpb.Command) (proto.Message, error) {
	env.NowMicros = cmd.GetNowMicros()
	switch body := cmd.GetBody().(type) {
	case *kvpb.Command_Put:
		req := &pb.PutRequest{}
		if err := decode(body.Put, req); err != nil {
			return nil, err
		}
		return untypedNil(p.applyPut(env, req))
	case *kvpb.Command_DeleteRange:
		req := &pb.DeleteRangeRequest{}
		if err := decode(body.DeleteRange, req); err != nil {
			return nil, err
		}
		return untypedNil(p.applyDeleteRange(env, req))
	case *kvpb.Command_Txn:
		req := &pb.TxnRequest{}
		if err := decode(body.Txn, req); err != nil {
			return nil, err
		}
		return untypedNil(p.applyTxn(env, req))
	case *kvpb.Command_Compaction:
		req := &pb.CompactionRequest{}
		if err := decode(body.Compaction, req); err != nil {
			return nil, err
		}
		return untypedNil(applyCompaction(env, req))
	}
	return nil, &base.Corruption{
		Where: "command",
		Cause: fmt.Errorf("a body of type %T is not evaluated here", cmd.GetBody()),
	}
}

func decode(b []byte, req proto.Message) error {
	if err := proto.Unmarshal(b, req); err != nil {
		return &base.Corruption{Where: "command", Cause: err}
	}
	return nil
}

// untypedNil converts a nil *T to a nil proto.Message.
func untypedNil[M interface {
	*T
	proto.Message
}, T any](resp M, err error) (proto.Message, error) {
	if err != nil || resp == nil {
		return nil, err
	}
	return resp, nil
}

func (p *Applier) applyPut(env *Env, req *pb.PutRequest) (*pb.PutResponse, error) {
	if !env.contains(req.GetKey(), nil) {
		return nil, ErrOutOfSpan
	}
	if env.Intents != nil && (env.AtCeiling() || env.putLocked(req)) {
		return nil, ErrLocked
	}
	if err := p.checkLease(env, req.GetLease(), req.GetKey()); err != nil {
		return nil, err
	}
	w := p.begin(env)
	resp, err := w.put(req, env.WantResponse)
	w.end()
	return resp, err
}

func (p *Applier) applyDeleteRange(env *Env, req *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	if !env.contains(req.GetKey(), req.GetRangeEnd()) {
		return nil, ErrOutOfSpan
	}
	if env.Intents != nil && (env.AtCeiling() || env.locked(req.GetKey(), req.GetRangeEnd(), forWrite)) {
		return nil, ErrLocked
	}
	w := p.begin(env)
	if err := w.checkPrevKVSize(req); err != nil {
		return nil, err
	}
	resp, err := w.deleteRange(req, env.WantResponse)
	w.end()
	return resp, err
}

func (p *Applier) applyTxn(env *Env, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	if !env.containsTxn(req) {
		return nil, ErrOutOfSpan
	}
	if env.Intents != nil && (env.AtCeiling() || env.txnLocked(req)) {
		return nil, ErrLocked
	}
	return p.execute(env, func(x *execution) (*pb.TxnResponse, error) { return x.txn(req, env.WantResponse) })
}

// execute runs the operations of a transaction as one write.
func (p *Applier) execute(env *Env, run func(*execution) (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
	w := p.begin(env)
	w.respondNow = true
	x := execution{view: &w.view, env: env, write: w}
	first := 0
	if env.Events != nil {
		first = len(*env.Events)
	}
	resp, err := run(&x)
	w.end()
	if env.Events != nil {
		*env.Events = append((*env.Events)[:first], finalEvents((*env.Events)[first:])...)
	}
	return resp, err
}

// applyCompaction raises the compacted revision. Older versions become unreadable at once, and CompactStep removes them
// later.
func applyCompaction(env *Env, req *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	rev := base.Revision(req.GetRevision())
	switch {
	case rev <= env.Counters.Compacted:
		return nil, rpctypes.ErrGRPCCompacted
	case rev > env.Counters.Revision:
		return nil, rpctypes.ErrGRPCFutureRev
	case env.HasIntent(): // a prepared transaction may read at an older revision
		return nil, ErrLocked
	}
	env.Counters.Compacted = rev
	if !env.WantResponse {
		return nil, nil
	}
	return &pb.CompactionResponse{Header: &pb.ResponseHeader{Revision: int64(env.Counters.Revision)}}, nil
}

// Put writes a value without a lease and returns its revision. The caller must set env.NowMicros.
func (p *Applier) Put(env *Env, key, value []byte) (base.Revision, error) {
	if !env.contains(key, nil) {
		return 0, ErrOutOfSpan
	}
	w := p.begin(env)
	_, err := w.put(&pb.PutRequest{Key: key, Value: value}, false /* respond */)
	w.end()
	return w.current, err
}

// Delete deletes a key. The caller must set env.NowMicros.
func (p *Applier) Delete(env *Env, key []byte) error {
	if !env.contains(key, nil) {
		return ErrOutOfSpan
	}
	w := p.begin(env)
	err := w.deletePoint(key, false /* wantPrevKV */, &pb.DeleteRangeResponse{})
	w.end()
	return err
}

// First returns the latest value of the first live key in a span, if any.
func (p *Applier) First(env *Env, start, end []byte) (rec Record, ok bool, err error) {
	s, err := newScanner(p.batch, env.Bulk, keys.DataSpan(env.Keyspace, start, end), newest)
	if err != nil {
		return Record{}, false, err
	}
	if ok = s.next(); ok {
		rec, err = s.record()
		rec.Value = bytes.Clone(rec.Value)
	}
	if cerr := s.close(); err == nil {
		err = cerr
	}
	return rec, ok && err == nil, err
}

// Newest returns the latest value of a key, and whether the key exists. The value is valid until the next call.
func (p *Applier) Newest(env *Env, key []byte) (Record, bool, error) {
	p.finder.setBulk(env.Bulk)
	return p.finder.findLive(env.Keyspace, key, newest)
}
