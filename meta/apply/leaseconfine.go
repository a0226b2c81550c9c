package apply

import (
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
)

// A revoke must not delete a key that its client may not write (docs/design/client-leases.md). Ranges do not know
// users, so such a revoke carries the writable keys. The anchor range checks its own keys in the command that ends the
// lease, or marks it as ending. Every other range checks its keys before that, and then accepts only writable keys
// (LeaseConfine). Any other key needs a new attachment, which advances the scope version of the lease's record. The
// revoke takes effect only if that version is unchanged.

// checkRevoke checks the writable keys of a revoke. If the revoke must not take effect yet, it returns the command's
// result. A lease that is ending needs no check, because it loses its keys anyway.
func (p *pass) checkRevoke(rec *kvpb.LeaseRecord, c *kvpb.LeaseRevoke, cmd *kvpb.Command) (*cmdResult, error) {
	if c.Writable == nil || rec.Ending {
		return nil, nil
	}
	if refusal, err := p.checkWritable(c.Id, c.Writable, cmd); refusal != nil || err != nil {
		return &cmdResult{refusal: refusal}, err
	}
	if len(rec.Spans) == 0 || c.ConfinedVersion != 0 && c.ConfinedVersion == rec.ScopeVersion {
		return nil, nil
	}
	if rec.ScopeVersion == 0 {
		rec.ScopeVersion = 1
		if err := p.setLease(rec); err != nil {
			return nil, err
		}
	}
	return &cmdResult{response: &kvpb.LeaseRevokeResponse{Revision: int64(p.counters.Revision), Lease: rec}}, nil
}

// advanceScope advances the scope version of a record, and reports whether that has changed it. A version of 0 stays,
// so that replicas agree on the entries of 0.4, whichever release applies them.
func advanceScope(rec *kvpb.LeaseRecord) bool {
	if rec.ScopeVersion == 0 {
		return false
	}
	rec.ScopeVersion++
	return true
}

// leaseConfine limits the range's attachment of a lease to the writable keys. Like leaseDetach, it advances the
// revision, so that attach refuses a span that the anchor range has recorded before this command.
func (p *pass) leaseConfine(c *kvpb.LeaseConfine, cmd *kvpb.Command) (cmdResult, error) {
	if !desc.Contains(p.desc, base.KeyspaceID(p.desc.KeyspaceId), c.GetKey()) {
		return refused(p.movedError())
	}
	if refusal, err := p.checkLeaseUnlocked(c.GetId(), cmd); refusal != nil || err != nil {
		return cmdResult{refusal: refusal}, err
	}
	attachment, err := eval.ReadLeaseAttachment(p.batch, p.id, c.GetId())
	if err != nil {
		return cmdResult{}, err
	}
	if attachment != nil && attachment.GrantedRevision == c.GetGrantedRevision() {
		if refusal, err := p.checkWritable(c.Id, c.Writable, cmd); refusal != nil || err != nil {
			return cmdResult{refusal: refusal}, err
		}
		var spans []*kvpb.LeaseSpan
		for _, s := range attachment.Spans {
			spans = append(spans, clipSpans(c.Writable.GetSpans(), s.Start, s.End)...)
		}
		if err := p.clipAttachment(p.id, c.Id, attachment, spans); err != nil {
			return cmdResult{}, err
		}
		p.data.LeaseChanged(c.Id)
	}
	env := p.env(cmd, false /* wantResponse */)
	p.counters.Revision = env.NextRevision()
	err = p.batch.Set(keys.RangeLeaseDetached(p.id, leaseGroup(c.GetId())), numberBytes(uint64(p.counters.Revision)))
	return cmdResult{response: &kvpb.LeaseConfineResponse{End: p.desc.End}}, err
}

// checkWritable returns a refusal if a lease has a key in this range that is not writable. It reads one key for each
// writable span that has any, however many keys the lease has.
func (p *pass) checkWritable(id int64, writable *kvpb.LeaseSpans, cmd *kvpb.Command) (refusal, err error) {
	env := p.env(cmd, false /* wantResponse */)
	spans := writable.GetSpans()
	for from := []byte(nil); ; from = spans[0].End {
		first, _, err := eval.ReadLeaseKeys(p.batch, &env, id, from, 1 /* limit */)
		if first == nil || err != nil {
			return nil, err
		}
		for len(spans) > 0 && !eval.LeaseSpanHas(spans[:1], first[0]) {
			spans = spans[1:]
		}
		switch {
		case len(spans) == 0:
			return rpctypes.ErrGRPCPermissionDenied, nil
		case len(spans[0].End) == 0:
			return nil, nil
		}
	}
}
