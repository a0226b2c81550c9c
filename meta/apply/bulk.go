package apply

import (
	"bytes"
	"errors"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/raftgroup"
)

// A bulk deletion is a deletion that is too large for one log entry (docs/design/storage.md). Its first entry records
// the span whose tombstones are not yet written, and kv/eval hides that span from readers, so the deletion looks
// atomic. The range's leader then proposes ContinueDelete until all tombstones are written. The client's DeleteRange is
// answered by the last of these entries, because only then is the number of deleted keys known.

var errContinued = errors.New("the deletion was continued by another entry")

// ContinueDelete returns the command that continues the oldest unfinished deletion of a range, or nil.
func ContinueDelete(bulk *eval.BulkDeletes, deleteBytes uint64) *kvpb.Command {
	d := bulk.Oldest()
	if d == nil {
		return nil
	}
	return &kvpb.Command{DeleteBytes: deleteBytes, Body: &kvpb.Command_ContinueDelete{
		ContinueDelete: &kvpb.ContinueDelete{Revision: d.Revision, Start: d.Start},
	}}
}

func (p *pass) continueDelete(cmd *kvpb.Command, c *kvpb.ContinueDelete) (cmdResult, error) {
	d := p.bulk.Oldest()
	if d == nil || d.Revision != c.GetRevision() || !bytes.Equal(d.Start, c.GetStart()) {
		return refused(errContinued)
	}
	env := p.env(cmd, false /* wantResponse */)
	d, err := p.data.ContinueDelete(&env)
	if err != nil {
		return cmdResult{}, err
	}
	p.bulk = env.Bulk
	if d.Start == nil && base.NodeID(d.ProposalNode) == p.self {
		p.out.Outcomes = append(p.out.Outcomes, Outcome{
			ID:       raftgroup.ProposalID{Node: p.self, Seq: d.ProposalSeq},
			Response: &pb.DeleteRangeResponse{Header: &pb.ResponseHeader{Revision: d.Revision}, Deleted: d.Deleted},
		})
	}
	return cmdResult{}, nil
}

// updateFromEnv copies the state that a command has changed from env to the replica.
func (p *pass) updateFromEnv(env *eval.Env) {
	p.counters, p.bulk, p.intents = env.Counters, env.Bulk, env.Intents
	p.out.EventsOmitted = p.out.EventsOmitted || env.EventsOmitted
}

// checkBulkDeleteLimit returns an error if too many bulk deletions are unfinished. Each of them adds a comparison to
// every read of the range.
func (p *pass) checkBulkDeleteLimit() error {
	if p.bulk.Len() < maxBulkDeletes {
		return nil
	}
	return p.bulkDeleteError("range")
}

// bulkDeleteError returns the error for a command that has to wait for a bulk deletion.
func (p *pass) bulkDeleteError(what string) error {
	return &base.Throttled{
		What:       what + " in " + p.id.String() + " during a bulk deletion",
		RetryAfter: base.ThrottleRetry,
	}
}

// mayDeleteSpan reports whether a command may delete a span of keys.
func mayDeleteSpan(cmd *kvpb.Command) bool {
	switch body := cmd.Body.(type) {
	case *kvpb.Command_DeleteRange:
		return true
	case *kvpb.Command_Txn:
		txn := &pb.TxnRequest{}
		return proto.Unmarshal(body.Txn, txn) == nil && eval.MayDeleteSpan(txn)
	}
	return false
}

func loadBulk(r engine.Reader, d *metapb.RangeDescriptor) (*eval.BulkDeletes, error) {
	m, err := loadMessage[kvpb.BulkDeletes](r, keys.RangeBulkDeletes(base.RangeID(d.RangeId)))
	if m == nil {
		return nil, err
	}
	return eval.NewBulkDeletes(base.KeyspaceID(d.KeyspaceId), m.Deletes), nil
}

func (r *Replica) writeBulk(w engine.Writer) error {
	key := keys.RangeBulkDeletes(r.id)
	if r.bulk == nil {
		return w.Delete(key)
	}
	return setMessage(w, key, &kvpb.BulkDeletes{Deletes: r.bulk.All()})
}
