package eval

import (
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// A range evaluates its part of a transaction over several ranges in two steps (docs/design/transactions.md). Prepare
// compares and checks, and Commit executes. The locks keep the results of the first step valid, so Commit is never
// refused.
//
// A part is a flattened TxnRequest: its Success lists the operations of all branches of the transaction. The
// coordinator chooses the branches, and its outcome names the operations to execute by their positions in that list.

// Prepare adds the intent of a claim that has no Blocker to env.Intents. The response is nil unless env.WantResponse is
// set.
//
// If the part reads at a higher revision, Prepare raises the range's revision that far, up to CeilingAhead ahead of the
// clock. The client may have got that revision from another range, so this range must not refuse it as a future
// revision.
func (p *Applier) Prepare(env *Env, claim *Claim) (*kvpb.TxnPrepareResponse, error) {
	intent, c := claim.Intent, claim.Intent.Prepare
	// The revision follows the clock, but leaves room for other writes below the existing ceilings.
	now := min(env.NowMicros, env.Intents.Ceiling()-CeilingAhead)
	env.Counters.Revision = max(env.Counters.Revision, base.Revision(max(now, claim.readsAt)))
	if c.Mode != kvpb.PrepareMode_PREPARE_MODE_LOCKS_ONLY {
		intent.Ceiling = env.NextCeiling(c)
	}
	env.Intents = append(slices.Clip(env.Intents), intent)
	if c.Detach != nil {
		if err := lockLease(p.batch, env, intent, c.Detach.Id); err != nil {
			return nil, err
		}
	}
	if !env.WantResponse {
		return nil, nil
	}
	w := p.begin(env)
	return (&execution{view: &w.view, env: env, write: w}).prepare(claim.part, intent.Ceiling)
}

// NextCeiling returns the ceiling for another intent. It lies above all other ceilings, so that a stream of new
// transactions cannot delay a transaction that has committed.
func (e *Env) NextCeiling(c *kvpb.TxnPrepare) int64 {
	ahead := int64(CeilingAhead)
	if Shares(c) {
		ahead -= revisionSlots // CommitRevision may add that much
	}
	ceiling := max(int64(e.Counters.Revision)+minHeadroom, e.NowMicros+ahead, c.MinCeiling)
	for _, in := range e.Intents {
		if in.Ceiling != NoCeiling {
			ceiling = max(ceiling, in.Ceiling+1)
		}
	}
	return ceiling
}

// prepare evaluates all comparisons of a part, and checks each operation on its own.
func (x *execution) prepare(part *pb.TxnRequest, ceiling int64) (resp *kvpb.TxnPrepareResponse, err error) {
	resp = &kvpb.TxnPrepareResponse{Ceiling: ceiling, Compares: make([]kvpb.CompareResult, len(part.Compare))}
	for i, c := range part.Compare {
		if len(c.Key) == 0 {
			continue
		}
		resp.Compares[i], err = x.compareKeys(c)
		if err != nil {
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

// Commit executes those operations of an intent that its outcome selects, and removes the intent. The range then has
// the outcome's revision, even if nothing was written. The response is nil unless env.WantResponse is set.
func (p *Applier) Commit(env *Env, intent *kvpb.TxnIntent) (resp *pb.TxnResponse, err error) {
	c, outcome, part, chosen := intent.Prepare, intent.Outcome, &pb.TxnRequest{}, &branch{}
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
	others := env.Intents.Without(intent)
	// Set up env so that NextRevision returns the outcome's revision.
	env.Intents, env.NowMicros, env.Counters.Revision = nil, 0, base.Revision(outcome.Revision-1)
	if c.Detach != nil {
		_, err = p.DeleteLeased(env, c.Detach.Id)
	} else {
		resp, err = p.execute(env, func(x *execution) (*pb.TxnResponse, error) {
			return x.execute(chosen, env.WantResponse)
		})
	}
	env.Intents, env.Counters.Revision = others, base.Revision(outcome.Revision)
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
