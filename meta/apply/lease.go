package apply

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/desc"
)

// This file has the commands of client leases (docs/design/client-leases.md). kv/eval/lease.go describes the stored
// state.
//
// Each lease has an anchor range, which stores its record and whose log orders its grant and revocation. Any other
// range accepts keys of the lease only while the lease is attached to that range. Attaching takes three steps, whose
// order prevents a key from outliving its lease:
//
//   - node/lease reads the current revision of the range.
//   - The anchor range records the range's span (LeaseAddSpan), so that a revocation will visit the span.
//   - The range attaches the lease (LeaseAttach), unless it has detached the lease after the revision that was read.

// LeaseChange is the state of a lease after a command. Removed reports that it was revoked.
type LeaseChange struct {
	Lease   *kvpb.LeaseRecord
	Removed bool
}

// anyGrant matches every grant number. A lease's grant number (the field GrantedRevision) distinguishes it from earlier
// leases with the same id.
const anyGrant = 0

var errNoLeases = errors.New("leases are not supported in Cairn's own keyspaces")

// readAnchoredLease returns a lease that is anchored in this range. refusal is set if another range is its anchor, or
// if there is no lease with this id and grant number.
func (p *pass) readAnchoredLease(id, granted int64) (rec *kvpb.LeaseRecord, refusal, err error) {
	if !desc.Contains(p.desc, base.KeyspaceID(p.desc.KeyspaceId), eval.LeaseAnchor(id)) {
		return nil, p.movedError(), nil
	}
	rec, err = eval.ReadLease(p.batch, p.id, id)
	if err != nil {
		return nil, nil, err
	}
	if rec == nil || granted != anyGrant && rec.GrantedRevision != granted {
		return nil, rpctypes.ErrGRPCLeaseNotFound, nil
	}
	return rec, nil, nil
}

// leaseGrant creates a lease. As in etcd, this takes no revision.
func (p *pass) leaseGrant(c *kvpb.LeaseGrant) (cmdResult, error) {
	switch {
	case base.KeyspaceID(p.desc.KeyspaceId) < base.KeyspaceDefault:
		return refused(errNoLeases)
	case c.GetId() == 0:
		return refused(rpctypes.ErrGRPCLeaseNotFound)
	case c.GetTtl() < 1:
		return refused(fmt.Errorf("invalid lease TTL %d: must be at least 1 second", c.Ttl))
	case c.Ttl > base.LeaseMaxTTL:
		return refused(rpctypes.ErrGRPCLeaseTTLTooLarge)
	}
	_, refusal, err := p.readAnchoredLease(c.Id, anyGrant)
	switch {
	case err != nil:
		return cmdResult{}, err
	case p.bulk.DeletingLease(c.Id):
		return refused(p.bulkDeleteError("lease"))
	case refusal == nil:
		return refused(rpctypes.ErrGRPCLeaseExist)
	case refusal != rpctypes.ErrGRPCLeaseNotFound:
		return refused(refusal)
	}
	p.lastGrant++
	rec := &kvpb.LeaseRecord{Id: c.Id, Ttl: c.Ttl, GrantedRevision: p.lastGrant}
	if err := p.setLease(rec); err != nil {
		return cmdResult{}, err
	}
	return cmdResult{response: &kvpb.LeaseGrantResponse{Lease: rec, Revision: int64(p.counters.Revision)}}, nil
}

// leaseRevoke revokes a lease. If other ranges may still have keys of the lease, leaseRevoke only marks the lease as
// ending. The caller detaches the lease from those ranges, and then sends the command again.
func (p *pass) leaseRevoke(c *kvpb.LeaseRevoke, cmd *kvpb.Command) (cmdResult, error) {
	if refusal := p.checkBulkDeleteLimit(); refusal != nil {
		return refused(refusal)
	}
	rec, refusal, err := p.readAnchoredLease(c.GetId(), c.GetGrantedRevision())
	if rec == nil {
		return cmdResult{refusal: refusal}, err
	}
	if refusal, err := p.checkLeaseUnlocked(c.Id, cmd); refusal != nil || err != nil {
		return cmdResult{refusal: refusal}, err
	}
	if result, err := p.checkRevoke(rec, c, cmd); err != nil {
		return cmdResult{}, err
	} else if result != nil {
		return *result, nil
	}
	detached := rec.Ending && c.GrantedRevision == rec.GrantedRevision && sameSpans(rec.Spans, c.Detached)
	if c.Begin || len(rec.Spans) > 0 && !detached {
		if !rec.Ending {
			rec.Ending = true
			if err := p.setLease(rec); err != nil {
				return cmdResult{}, err
			}
		}
		env := p.env(cmd, false /* wantResponse */)
		held, next, err := eval.ReadLeaseKeys(p.batch, &env, c.Id, nil /* from */, 1 /* limit */)
		return cmdResult{
			response: &kvpb.LeaseRevokeResponse{
				Revision:    int64(p.counters.Revision),
				Lease:       rec,
				AnchorEmpty: held == nil && next == nil,
			},
		}, err
	}
	if p.bulk.DeletingLease(c.Id) { // detached before the anchor range merged into this range
		return refused(p.bulkDeleteError("lease"))
	}
	env := p.env(cmd, false /* wantResponse */)
	deleted, err := p.data.DeleteLeased(&env, c.Id)
	if err != nil {
		return cmdResult{}, err
	}
	p.updateFromEnv(&env)
	if err := p.batch.Delete(keys.RangeLease(p.id, c.Id)); err != nil {
		return cmdResult{}, err
	}
	p.data.LeaseChanged(c.Id)
	p.out.Leases = append(p.out.Leases, LeaseChange{Lease: rec, Removed: true})
	return cmdResult{
		response: &kvpb.LeaseRevokeResponse{
			Revision: int64(p.counters.Revision),
			Lease:    rec,
			Ended:    true,
			Deleted:  int64(deleted),
		},
	}, nil
}

// leaseAddSpan records in the anchor range a span that may have keys of the lease. The span stays until the lease is
// revoked, because a range may use the attachment at any time after the response.
func (p *pass) leaseAddSpan(c *kvpb.LeaseAddSpan) (cmdResult, error) {
	rec, refusal, err := p.readAnchoredLease(c.GetId(), anyGrant)
	switch {
	case rec == nil:
		return cmdResult{refusal: refusal}, err
	case rec.Ending:
		return refused(rpctypes.ErrGRPCLeaseNotFound)
	case c.Span == nil || len(c.Span.End) > 0 && bytes.Compare(c.Span.Start, c.Span.End) >= 0:
		return refused(fmt.Errorf("invalid span [%q, %q)", c.GetSpan().GetStart(), c.GetSpan().GetEnd()))
	}
	spans := addSpan(rec.Spans, c.Span, maxLeaseSpans)
	advanced := advanceScope(rec)
	if advanced || !sameSpans(rec.Spans, spans) {
		rec.Spans = spans
		if err := p.setLease(rec); err != nil {
			return cmdResult{}, err
		}
	}
	return cmdResult{response: &kvpb.LeaseAddSpanResponse{Lease: rec}}, nil
}

// leaseAttach allows the range to accept keys of a lease anchored in another range, within the attached span. The range
// may cover more than that span, if it has merged since the anchor recorded the span.
func (p *pass) leaseAttach(c *kvpb.LeaseAttach) (cmdResult, error) {
	if !desc.Contains(p.desc, base.KeyspaceID(p.desc.KeyspaceId), c.GetKey()) {
		return refused(p.movedError())
	}
	if p.bulk.DeletingLease(c.Id) {
		return refused(p.bulkDeleteError("lease"))
	}
	if locks := (eval.Env{Intents: p.intents}); locks.IntentRevokes(c.Id) {
		return refused(p.lockedBy(locks.Blocker))
	}
	attached, err := p.attach(c)
	return cmdResult{response: &kvpb.LeaseAttachResponse{Attached: attached}}, err
}

func (p *pass) attach(c *kvpb.LeaseAttach) (bool, error) {
	rec, err := eval.ReadLease(p.batch, p.id, c.Id)
	if err != nil || rec != nil { // a merge made this range the anchor
		return rec.GetGrantedRevision() == c.GrantedRevision && !rec.GetEnding(), err
	}
	detached, err := p.lastDetach(leaseGroup(c.Id))
	if err != nil {
		return false, err
	}
	if c.ObservedRevision > int64(p.counters.Revision) || detached > base.Revision(c.ObservedRevision) {
		return false, nil
	}
	attachment, err := eval.ReadLeaseAttachment(p.batch, p.id, c.Id)
	if err != nil {
		return false, err
	}
	if attachment == nil {
		attachment = &kvpb.LeaseAttachment{GrantedRevision: c.GrantedRevision}
	}
	span := clipSpan(c.Span, p.desc.Start, p.desc.End)
	if attachment.GrantedRevision != c.GrantedRevision || span == nil {
		return false, nil
	}
	spans := addSpan(attachment.Spans, span, noSpanLimit)
	if sameSpans(attachment.Spans, spans) {
		return true, nil
	}
	attachment.Spans = spans
	return true, p.setAttachment(p.id, c.Id, attachment)
}

// leaseDetach deletes the range's keys of an ending lease, and stops accepting new ones. It advances the revision even
// if it deletes nothing, so that attach can tell from an observed revision whether the detachment came later. The
// command has no effect if it arrives after a new lease with the same id was granted.
func (p *pass) leaseDetach(c *kvpb.LeaseDetach, cmd *kvpb.Command) (cmdResult, error) {
	if refusal := p.checkBulkDeleteLimit(); refusal != nil {
		return refused(refusal)
	}
	ks := base.KeyspaceID(p.desc.KeyspaceId)
	switch {
	case !desc.Contains(p.desc, ks, c.GetKey()), c.Within != nil && !covers(p.desc, c.Within.Start, c.Within.End):
		return refused(p.movedError())
	case ks.Single() && !desc.CanSplit(p.desc):
		return refused(fmt.Errorf("%s is a single range: leases are not detached from it", ks))
	}
	resp := &kvpb.LeaseDetachResponse{Span: &kvpb.LeaseSpan{Start: p.desc.Start, End: p.desc.End}}
	_, late, err := p.isStaleDetach(c)
	if err != nil {
		return cmdResult{}, err
	}
	if !late {
		if p.bulk.DeletingLease(c.Id) { // a merge may have brought other keys of the lease since
			return refused(p.bulkDeleteError("lease"))
		}
		if refusal, err := p.checkLeaseUnlocked(c.Id, cmd); refusal != nil || err != nil {
			return cmdResult{refusal: refusal}, err
		}
		resp.Deleted, err = p.detach(c.Id, cmd)
		if err != nil {
			return cmdResult{}, err
		}
	}
	resp.Revision = int64(p.counters.Revision)
	return cmdResult{response: resp}, nil
}

// isStaleDetach reports whether c is outdated, because a new lease has been granted with the same id. rec is the lease
// with that id, if it is anchored here.
func (p *pass) isStaleDetach(c *kvpb.LeaseDetach) (rec *kvpb.LeaseRecord, late bool, err error) {
	if rec, err = eval.ReadLease(p.batch, p.id, c.Id); err != nil {
		return nil, false, err
	}
	attachment, err := eval.ReadLeaseAttachment(p.batch, p.id, c.Id)
	late = rec != nil && (rec.GrantedRevision != c.GrantedRevision || !rec.Ending) ||
		attachment != nil && attachment.GrantedRevision != c.GrantedRevision
	return rec, late, err
}

// checkLeaseUnlocked returns a refusal if the end of a lease must wait for an intent.
func (p *pass) checkLeaseUnlocked(id int64, cmd *kvpb.Command) (refusal, err error) {
	env := p.env(cmd, false /* wantResponse */)
	locked, err := eval.LeaseLocked(p.batch, &env, id)
	if locked {
		refusal = p.lockedBy(env.Blocker)
	}
	return refusal, err
}

func (p *pass) detach(id int64, cmd *kvpb.Command) (deleted int64, err error) {
	env := p.env(cmd, false /* wantResponse */)
	next := env.NextRevision()
	n, err := p.data.DeleteLeased(&env, id)
	if err != nil {
		return 0, err
	}
	p.updateFromEnv(&env)
	p.counters.Revision = next // equal to the revision of the deletions, if any
	return int64(n), p.markDetached(id)
}

// markDetached removes the attachment of a lease whose keys were deleted at the range's revision.
func (p *pass) markDetached(id int64) error {
	if err := p.batch.Delete(keys.RangeLeaseAttachment(p.id, id)); err != nil {
		return err
	}
	p.data.LeaseChanged(id)
	return p.batch.Set(keys.RangeLeaseDetached(p.id, leaseGroup(id)), numberBytes(uint64(p.counters.Revision)))
}

// leaseGroup hashes a lease id to a group. A range stores the revision of the latest LeaseDetach per group instead of
// per lease, so that this state stays bounded.
func leaseGroup(id int64) byte {
	const golden = 0x9e3779b97f4a7c15 // 2^64 divided by the golden ratio: spreads adjacent ids
	return byte(uint64(id) * golden >> 32 % leaseDetachGroups)
}

// lastDetach returns the revision of the latest LeaseDetach in a group, or 0.
func (p *pass) lastDetach(group byte) (base.Revision, error) {
	n, err := readNumber(p.batch, keys.RangeLeaseDetached(p.id, group))
	return base.Revision(n), err
}

// setLease writes a lease anchored in this range and reports the change.
func (p *pass) setLease(rec *kvpb.LeaseRecord) error {
	if err := writeLease(p.batch, p.id, rec); err != nil {
		return err
	}
	p.data.LeaseChanged(rec.Id)
	p.out.Leases = append(p.out.Leases, LeaseChange{Lease: rec})
	return nil
}

func writeLease(w engine.Writer, r base.RangeID, rec *kvpb.LeaseRecord) error {
	return setMessage(w, keys.RangeLease(r, rec.Id), rec)
}

func (p *pass) setAttachment(r base.RangeID, id int64, attachment *kvpb.LeaseAttachment) error {
	p.data.LeaseChanged(id)
	return setMessage(p.batch, keys.RangeLeaseAttachment(r, id), attachment)
}

func setMessage(w engine.Writer, key []byte, m proto.Message) error {
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		return fmt.Errorf("%s: %w", keys.Pretty(key), err)
	}
	return w.Set(key, raw)
}

func numberBytes(n uint64) []byte { return binary.BigEndian.AppendUint64(nil, n) }

// readNumber reads a number, which is 0 if the key is missing.
func readNumber(r engine.Reader, key []byte) (uint64, error) {
	raw, err := r.Get(key)
	switch {
	case errors.Is(err, engine.ErrNotFound):
		return 0, nil
	case err != nil:
		return 0, err
	case len(raw) != 8 || raw[0] >= 1<<7:
		return 0, corruptState(key, fmt.Errorf("invalid number of %d bytes", len(raw)))
	}
	return binary.BigEndian.Uint64(raw), nil
}
