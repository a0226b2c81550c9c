package membership

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
)

var errLostCandidacy = errors.New("this node consented to another candidate in the meantime")

// Consent handles the request of a candidate that wants to bootstrap a cluster with this node. The package comment has
// the rules. Each consent is persisted before it is returned.
func (j *Joiner) Consent(ctx context.Context, req *clusterpb.ConsentRequest) (*clusterpb.ConsentResponse, error) {
	if len(req.CandidateStoreUuid) != uuidLen {
		return nil, Refusef("candidate: store uuid has %d bytes, want %d",
			len(req.CandidateStoreUuid), uuidLen)
	}
	if err := CheckAddress(req.CandidateAddress); err != nil {
		return nil, Refusef("candidate: address: %v", err)
	}
	reason, former, err := j.decide(req, nil /* released */)
	if err == nil && former != nil {
		reason = j.askRelease(ctx, former, req)
		if reason == "" {
			// The consent may have changed since the release; then decide returns another former candidate.
			reason, former, err = j.decide(req, former)
			if former != nil {
				reason = "the consent changed while it was being released: try again"
			}
		}
	}
	if err != nil {
		return nil, err
	}
	return &clusterpb.ConsentResponse{Granted: reason == "", Reason: reason, UnixMicros: j.cfg.UnixMicros()}, nil
}

// decide grants the consent (empty reason), refuses it, or returns the former candidate that must release this node
// first. released is a former candidate that has done so.
func (j *Joiner) decide(
	req, released *clusterpb.ConsentRequest,
) (reason string, former *clusterpb.ConsentRequest, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if id := j.cfg.Store.Identity(); id.ClusterId != 0 {
		return fmt.Sprintf("%s is already part of cluster %x", j.cfg.Self.Address, id.ClusterId), nil, nil
	}
	held, err := j.cfg.Store.Consent()
	if err != nil {
		return "", nil, fmt.Errorf("join: read the consent: %w", err)
	}
	switch {
	case held == nil:
	case sameCandidate(held, req):
		req = proto.CloneOf(req) // its address may have changed
		req.Init = req.Init || held.Init
		if proto.Equal(held, req) {
			return "", nil, nil // already granted
		}
	case !precedes(req, held):
		return fmt.Sprintf("%s has consented to %s as the founder of the cluster",
			j.cfg.Self.Address, held.CandidateAddress), nil, nil
	case j.isSelf(held), released != nil && sameCandidate(held, released):
	default:
		return "", held, nil
	}
	assert.Debug(held == nil || sameCandidate(held, req) || precedes(req, held), "a consent moves to a worse candidate")
	assert.Debug(!j.isMember(), "a member consents to the creation of a cluster")
	if err := j.cfg.Store.SetConsent(req); err != nil {
		return "", nil, fmt.Errorf("join: write the consent: %w", err)
	}
	j.consentWrites++
	return "", nil, nil
}

// askRelease asks the former candidate to consent to the better candidate req, after which the former candidate can no
// longer bootstrap. askRelease returns the reason if that fails.
func (j *Joiner) askRelease(ctx context.Context, former, req *clusterpb.ConsentRequest) (reason string) {
	ctx, cancel := context.WithTimeout(ctx, j.cfg.ProbeTimeout)
	defer cancel()
	stuck := fmt.Sprintf("%s has consented to %s as the founder of the cluster",
		j.cfg.Self.Address, former.CandidateAddress)
	remedy := fmt.Sprintf("if it never returns, delete the store directory of %s, which has no data yet, "+
		"and restart the node", j.cfg.Self.Address)
	conn, err := j.cfg.Dial(former.CandidateAddress)
	if err != nil {
		return fmt.Sprintf("%s, which is unreachable: %v: %s", stuck, err, remedy)
	}
	defer func() { _ = conn.Close() }()
	id, err := identify(ctx, conn)
	if err != nil {
		return fmt.Sprintf("%s, which is unreachable: %v: %s", stuck, err, remedy)
	}
	if !bytes.Equal(id.StoreUuid, former.CandidateStoreUuid) {
		return fmt.Sprintf("%s, but another store is at that address now: %s", stuck, remedy)
	}
	resp, err := clusterpb.NewClusterClient(conn).Consent(ctx, req)
	if err != nil {
		return fmt.Sprintf("%s, which does not respond: %v", stuck, fromWire(err))
	}
	if !resp.Granted {
		return fmt.Sprintf("%s, which does not withdraw: %s", stuck, resp.Reason)
	}
	return ""
}

// bootstrapExpected bootstraps the cluster if all expected nodes are present and this node is the best candidate.
func (j *Joiner) bootstrapExpected(ctx context.Context, seen *survey) (waiting *Joining, err error) {
	if n := len(seen.waiting) + 1; n < j.cfg.Expect {
		return seen.describe(fmt.Errorf("found %d of %d expected nodes", n, j.cfg.Expect)), nil
	}
	if why := j.whyNotFoundAlone(); why != nil {
		return seen.describe(why), nil
	}
	held, _, err := j.currentConsent()
	if err != nil {
		return nil, err
	}
	// A node that is already a candidate continues even if a better one appeared. The better candidate may not have
	// found all expected nodes yet. Once it has, it takes over this node's consent.
	if !j.isSelf(held) {
		j.notifyCandidate(ctx, held, seen.waiting)
		if len(seen.waiting) > 0 && seen.waiting[0].id.Address < j.cfg.Self.Address {
			return joiningf("waiting for %s to create the cluster", seen.waiting[0].id.Address), nil
		}
	}
	reason, err := j.campaign(ctx, &clusterpb.ConsentRequest{
		CandidateStoreUuid: j.uuid, CandidateAddress: j.cfg.Self.Address}, seen.waiting)
	if errors.Is(err, errLostCandidacy) {
		return joiningf("%w", err), nil
	}
	if err != nil || reason == "" {
		return nil, err
	}
	return joiningf("%s", reason), nil
}

// notifyCandidate asks the candidate that has this node's consent to consent to itself. That candidate may have been
// refused, or have crashed, after this node consented to it and before it stored its own consent. Without this call,
// that candidate and a node with a lower address would wait for each other.
func (j *Joiner) notifyCandidate(ctx context.Context, held *clusterpb.ConsentRequest, waiting []*peer) {
	for _, p := range waiting {
		if held != nil && bytes.Equal(p.id.StoreUuid, held.CandidateStoreUuid) {
			_, _ = j.askConsent(ctx, p, held) // the candidate logs its own reason
		}
	}
}

// campaign collects the consent of this node and of all others, then bootstraps the cluster.
func (j *Joiner) campaign(
	ctx context.Context, me *clusterpb.ConsentRequest, others []*peer,
) (refusal string, err error) {
	own, err := j.Consent(ctx, me)
	if err != nil || !own.Granted {
		return own.GetReason(), err
	}
	// Campaign with the stored consent, which has Init set if an operator has run init here earlier. This node then
	// refuses all candidates without Init, so if its own request lacked Init, no candidate would ever collect every
	// consent.
	me, consentWrites, err := j.currentConsent()
	if err != nil || !j.isSelf(me) {
		return errLostCandidacy.Error(), err
	}
	reasons, clocks := make([]string, len(others)), make([]int64, len(others))
	var g errgroup.Group
	for i, p := range others {
		g.Go(func() error {
			reasons[i], clocks[i] = j.askConsent(ctx, p, me)
			return nil
		})
	}
	_ = g.Wait() // errors are in reasons
	for _, r := range reasons {
		if r != "" {
			return r, nil
		}
	}
	j.hasConsents.Store(len(others) > 0)
	// Use the earliest clock as the cluster's creation time, from which revisions count. A creation time in the past is
	// harmless, but one in the future would stay wrong.
	created := j.cfg.UnixMicros()
	for _, clock := range clocks {
		created = min(created, cmp.Or(clock, created))
	}
	return "", j.createCluster(consentWrites, created)
}

// askConsent requests the consent of a node, and returns the reason if it is not granted. Otherwise it returns the
// node's clock, or 0.
func (j *Joiner) askConsent(ctx context.Context, p *peer, me *clusterpb.ConsentRequest) (reason string, clock int64) {
	// Twice the limit of one call, because the node may have to ask its former candidate.
	ctx, cancel := context.WithTimeout(ctx, 2*j.cfg.ProbeTimeout)
	defer cancel()
	conn, err := j.cfg.Dial(p.address)
	if err != nil {
		return fmt.Sprintf("%s: %v", p.address, err), 0
	}
	defer func() { _ = conn.Close() }()
	resp, err := clusterpb.NewClusterClient(conn).Consent(ctx, me)
	switch {
	case err != nil:
		return fmt.Sprintf("%s did not respond to the request for consent: %v", p.address, fromWire(err)), 0
	case !resp.Granted:
		return resp.Reason, 0
	}
	return "", resp.UnixMicros
}

func (j *Joiner) isSelf(c *clusterpb.ConsentRequest) bool {
	return c != nil && bytes.Equal(c.CandidateStoreUuid, j.uuid)
}

// currentConsent returns the current consent, and the number of consents written since the start.
func (j *Joiner) currentConsent() (held *clusterpb.ConsentRequest, consentWrites uint64, err error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if held, err = j.cfg.Store.Consent(); err != nil {
		return nil, 0, fmt.Errorf("join: read the consent: %w", err)
	}
	return held, j.consentWrites, nil
}

func sameCandidate(a, b *clusterpb.ConsentRequest) bool {
	return bytes.Equal(a.CandidateStoreUuid, b.CandidateStoreUuid)
}

// precedes orders candidates: those with an operator's init first, then by address, then by uuid.
func precedes(a, b *clusterpb.ConsentRequest) bool {
	if a.Init != b.Init {
		return a.Init
	}
	if a.CandidateAddress != b.CandidateAddress {
		return a.CandidateAddress < b.CandidateAddress
	}
	return bytes.Compare(a.CandidateStoreUuid, b.CandidateStoreUuid) < 0
}
