package eval

import (
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/kvpb"
	"github.com/cairndb/cairn/internal/base"
)

// A range evaluates its part of a transaction over several ranges in two steps (RFC 18). Prepare compares and checks,
// and Commit executes. The locks keep the results of the first step valid, so Commit is never refused.
//
// A part is a flattened TxnRequest: its Success lists the operations of all branches of the transaction. The
// coordinator chooses the branches, and its outcome names the operations to execute by their positions in that list.

// Prepare sets env.Intent, and raises the range's revision to the command's time. The response is nil unless
// env.WantResponse is set.
//
// If the part reads at a higher revision, Prepare raises the range's revision that far, up to CeilingAhead ahead of the
// clock. The client may have got that revision from another range, so this range must not refuse it as a future
// revision.
func (p *Applier) Prepare(env *Env, c *kvpb.TxnPrepare) (*kvpb.TxnPrepareResponse, error) {
	part := &pb.TxnRequest{}
	if err := decode(c.Part, part); err != nil {
		return nil, err
	}
	revision := max(int64(env.Counters.Revision), env.NowMicros)
	for _, op := range part.Success {
		if at := op.GetRequestRange().GetRevision(); at <= env.NowMicros+CeilingAhead {
			revision = max(revision, at)
		}
	}
	env.Counters.Revision = base.Revision(revision)
	env.Intent = &kvpb.TxnIntent{Prepare: c, Ceiling: max(revision+minHeadroom, env.NowMicros+CeilingAhead)}
	addLocks(env.Intent, part)
	if c.Detach != nil {
		if err := lockLease(p.batch, env, env.Intent, c.Detach.Id); err != nil {
			return nil, err
		}
	}
	if !env.WantResponse {
		return nil, nil
	}
	w := p.begin(env)
	return (&execution{view: &w.view, env: env, write: w}).prepare(part)
}

// prepare evaluates all comparisons of a part, and checks each operation on its own.
func (x *execution) prepare(part *pb.TxnRequest) (resp *kvpb.TxnPrepareResponse, err error) {
	resp = &kvpb.TxnPrepareResponse{
		Ceiling:  x.env.Intent.Ceiling,
		Compares: make([]kvpb.CompareResult, len(part.Compare)),
	}
	for i, c := range part.Compare {
		if len(c.Key) == 0 {
			continue
		}
		if resp.Compares[i], err = x.compareKeys(c); err != nil {
			return nil, err
		}
	}
	for i := range part.Success {
		switch _, err := x.check(&branch{ops: part.Success[i : i+1]}, nil); {
		case Refused(err):
			resp.Refusals = append(resp.Refusals, &kvpb.TxnRefusal{Op: uint32(i), Message: rpctypes.ErrorDesc(err)})
		case err != nil:
			return nil, err
		}
	}
	return resp, nil
}

// RefusalError returns the error for which Prepare has refused an operation.
func RefusalError(r *kvpb.TxnRefusal) error {
	for _, err := range refusals {
		if rpctypes.ErrorDesc(err) == r.Message {
			return err
		}
	}
	return errors.New(r.Message)
}

// Commit executes those operations of env.Intent that the outcome selects, and removes the intent. The range then has
// the outcome's revision, even if nothing was written. The response is nil unless env.WantResponse is set.
func (p *Applier) Commit(env *Env, outcome *kvpb.TxnOutcome) (resp *pb.TxnResponse, err error) {
	c, part, chosen := env.Intent.Prepare, &pb.TxnRequest{}, &branch{}
	if err := decode(c.Part, part); err != nil {
		return nil, err
	}
	for _, i := range outcome.Ops {
		if int(i) >= len(part.Success) {
			return nil, &base.Corruption{
				Where: "command",
				Cause: fmt.Errorf("operation %d of a transaction with %d", i, len(part.Success)),
			}
		}
		chosen.ops = append(chosen.ops, part.Success[i])
	}
	// Set up env so that NextRevision returns the outcome's revision.
	env.Intent, env.NowMicros, env.Counters.Revision = nil, 0, base.Revision(outcome.Revision-1)
	if c.Detach != nil {
		_, err = p.DeleteLeased(env, c.Detach.Id)
	} else {
		resp, err = p.execute(env, func(x *execution) (*pb.TxnResponse, error) {
			return x.execute(chosen, env.WantResponse)
		})
	}
	env.Counters.Revision = base.Revision(outcome.Revision)
	return resp, err
}

// PutNeedsDeletedKey reports whether ops delete a key and later put it with ignore_value or ignore_lease. Such a
// transaction is refused with ErrGRPCKeyNotFound. Prepare cannot tell, because it does not know which operations are
// executed.
func PutNeedsDeletedKey(ops []*pb.RequestOp) bool {
	for i, op := range ops {
		if !needsPrevious(op.GetRequestPut()) {
			continue
		}
		for _, earlier := range ops[:i] {
			if d := earlier.GetRequestDeleteRange(); d != nil && (span{d.Key, d.RangeEnd}).has(op.GetRequestPut().Key) {
				return true
			}
		}
	}
	return false
}
