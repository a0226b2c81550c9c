package authn

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
)

// OnApplied implements store.ApplyObserver.
func (a *Authority) OnApplied(applied store.Applied) {
	if applied.Range == base.RangeSys {
		select {
		case a.wake <- struct{}{}:
		default:
		}
	}
}

// run syncs when the local replica of `sys` changes, and periodically. A node of an insecure cluster does nothing until
// Sync is called.
func (a *Authority) run() {
	backoff := base.Backoff{Min: syncRetry, Max: syncInterval}
	failures := 0
	for {
		pause := min(syncInterval, a.creds.cfg.Lifetime/10)
		if a.creds.view.Load().key != nil {
			if err := a.syncAndMaintain(); err == nil {
				failures = 0
			} else {
				failures++
				pause = backoff.After(failures)
				if pause == backoff.Max && a.creds.logLimiter.admit("sync", a.now()) {
					a.creds.cfg.Logger.Warn("cannot update certificates and tokens; trying again", "error", err)
				}
			}
		}
		select {
		case <-a.ctx.Done():
			return
		case <-a.wake:
		case <-time.After(pause):
		}
	}
}

func (a *Authority) syncAndMaintain() error {
	ctx, cancel := context.WithTimeout(a.ctx, base.RequestTimeout)
	defer cancel()
	if _, err := a.Sync(ctx, nil); err != nil {
		return errors.Join(err, a.renewWithoutQuorum())
	}
	return errors.Join(a.creds.closeUnrecorded(ctx, a.cluster), a.maintain(ctx))
}

// Sync implements clusterpb.SignerServer.
func (a *Authority) Sync(ctx context.Context, _ *clusterpb.SyncRequest) (*clusterpb.SyncResponse, error) {
	select {
	case a.syncing <- struct{}{}:
		defer func() { <-a.syncing }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	r, _, err := a.readTrust(ctx)
	if err == nil && signingCA(r) == nil && a.creds.Secure() {
		if err = a.createFirstCA(ctx); err == nil {
			r, _, err = a.readTrust(ctx)
		}
	}
	if err == nil && r.LacksFounderToken {
		if err = a.admitFirstNodes(ctx); err == nil {
			r, _, err = a.readTrust(ctx)
		}
	}
	if err != nil || signingCA(r) == nil {
		return &clusterpb.SyncResponse{}, err
	}
	if err := a.apply(ctx, r); err != nil {
		return nil, err
	}
	if err := errors.Join(a.publishKeys(ctx), a.renew(ctx, r)); err != nil {
		return nil, err
	}
	return &clusterpb.SyncResponse{Certificate: &clusterpb.NodeCertificate{
		Authority: signingCA(r).Number, ExpiresUnixMicros: a.creds.view.Load().certificate.Leaf.NotAfter.UnixMicro(),
	}}, nil
}

// createFirstCA creates the CA and the first token of a cluster that is secure from its start.
func (a *Authority) createFirstCA(ctx context.Context) error {
	return a.update(ctx, func(r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		if signingCA(r) != nil {
			return errUnchanged
		}
		if a.creds.view.Load().state.Trust == nil { // if `sys` was lost instead, do not revive the founder's token
			if err := a.putFounderToken(txn); err != nil {
				return err
			}
		}
		r.AllNodesReady = true
		return a.addAuthority(r, nil)
	})
}

// admitFirstNodes creates the first token of a cluster whose CA comes from a snapshot.
func (a *Authority) admitFirstNodes(ctx context.Context) error {
	return a.update(ctx, func(r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		if !r.LacksFounderToken {
			return errUnchanged
		}
		r.LacksFounderToken, r.AllNodesReady = false, true
		return a.putFounderToken(txn)
	})
}

// apply makes the credentials use the record and the current tokens, and closes the connections that are no longer
// authenticated.
func (a *Authority) apply(ctx context.Context, r *clusterpb.TrustRecord) error {
	tokens, err := sysrecords.Tokens(ctx, a.cluster)
	if err != nil {
		return err
	}
	lost, err := a.lostRemovals(ctx, tokens)
	if err != nil {
		return err
	}
	public := proto.CloneOf(r)
	public.SealedKeys = nil
	old := a.creds.view.Load()
	sameTokens := slices.EqualFunc(old.tokens, tokens, func(x, y *clusterpb.TokenRecord) bool {
		return proto.Equal(x, y)
	})
	if proto.Equal(old.state.Trust, public) && sameTokens && old.lostRemovals == lost {
		return nil
	}
	defer a.creds.closeInvalid()
	return a.creds.updateView(func(v *view) error {
		v.tokens, v.lostRemovals = tokens, lost
		v.state.Trust, v.state.Secure = public, v.state.Secure || r.AllNodesReady
		return ensureKeys(v.state)
	})
}

// publishKeys adds this node's keys to its record, which lacks them if the node has joined an insecure cluster.
func (a *Authority) publishKeys(ctx context.Context) error {
	key, sealKey := a.creds.PublicKeys()
	if bytes.Equal(a.creds.cfg.Registry.Record(a.creds.self()).GetPublicKey(), key) {
		return nil
	}
	for range updateTries {
		kv, err := sysrecords.Get(ctx, a.cluster, sysrecords.NodeKey(uint64(a.creds.self())))
		if err != nil {
			return err
		}
		own := &metapb.NodeRecord{}
		if err := sysrecords.Decode(kv, own); err != nil || kv.ModRevision == 0 || len(own.PublicKey) > 0 {
			return err // a founder that has no record yet announces itself with its keys
		}
		own.PublicKey, own.SealKey = key, sealKey
		own.Generation++
		var txn sysrecords.Txn
		txn.IfModRevision(kv.Key, kv.ModRevision)
		txn.PutMessage(kv.Key, own)
		if done, err := txn.Commit(ctx, a.cluster); done || err != nil {
			return err
		}
	}
	return &base.Throttled{What: "changes of this node's record", RetryAfter: syncRetry}
}

// renew replaces the node's certificate if an earlier CA has issued it, if the node's host names have changed, or if a
// third of its lifetime has passed.
func (a *Authority) renew(ctx context.Context, r *clusterpb.TrustRecord) error {
	req := a.renewalRequest()
	leaf := a.creds.view.Load().certificate.Leaf
	left := leaf.NotAfter.Sub(a.now())
	if pki.HasExactHosts(leaf, req.Hosts) && pki.IssuedBy(leaf, signingCA(r).Certificate) &&
		left > a.creds.cfg.Lifetime*2/3 && a.now().After(leaf.NotBefore) {
		return nil
	}
	resp, err := a.sign(ctx, r, req)
	if err != nil {
		return err
	}
	return a.useCertificate(resp)
}

// renewWithoutQuorum replaces a certificate that is outside its lifetime, if a replica of `sys` has the CA's key for
// this node. A peer that has missed this node's join knows it only by its certificate, and `sys` may need both for a
// quorum. The node gains no right by this, because it could sign any certificate with that key.
func (a *Authority) renewWithoutQuorum() error {
	ctx, cancel := context.WithTimeout(a.ctx, base.RequestTimeout)
	defer cancel()
	leaf := a.creds.view.Load().certificate.Leaf
	if now := a.now(); isSelfSigned(leaf) || now.After(leaf.NotBefore) && now.Before(leaf.NotAfter) {
		return nil
	}
	kv, err := sysrecords.Get(ctx, sysrecords.Serializable(a.cluster), sysrecords.TrustKey())
	if err != nil {
		return err
	}
	r := &clusterpb.TrustRecord{}
	if err := sysrecords.Decode(kv, r); err != nil {
		return err
	}
	resp, err := a.signLocally(ctx, r, a.renewalRequest())
	if err != nil {
		return err
	}
	return a.useCertificate(resp)
}

// renewalRequest returns the request for this node's next certificate.
func (a *Authority) renewalRequest() *clusterpb.SignRequest {
	cfg := &a.creds.cfg
	hosts := append([]string{cfg.Host, "localhost", "127.0.0.1", "::1"}, cfg.Hosts...)
	return &clusterpb.SignRequest{
		PublicKey: a.creds.view.Load().certificate.Leaf.RawSubjectPublicKeyInfo,
		NodeId:    uint64(a.creds.self()),
		Hosts:     slices.Compact(slices.Sorted(slices.Values(hosts))),
		TtlMicros: cfg.Lifetime.Microseconds(),
	}
}

func (a *Authority) useCertificate(resp *clusterpb.SignResponse) error {
	if err := a.creds.updateView(func(v *view) error { v.state.Chain = resp.Chain; return nil }); err != nil {
		return err
	}
	a.creds.cfg.Logger.Info("received a certificate",
		"ca", resp.Authority, "expires", a.creds.view.Load().certificate.Leaf.NotAfter)
	return nil
}

// maintain shares the CA's key with new replicas of `sys`, and deletes expired CAs, revocations, tokens and
// certificates. It does nothing unless this node holds the key.
func (a *Authority) maintain(ctx context.Context) error {
	now := a.creds.cfg.ConfirmedTime()
	sweep := now.Sub(a.lastSweep).Abs() > sweepInterval
	err := a.update(ctx, func(r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		if r.SealedKeys[uint64(a.creds.self())] == nil {
			return errUnchanged
		}
		ca, err := a.unseal(r)
		if err != nil {
			return err
		}
		before := proto.CloneOf(r)
		if err := a.shareKey(r, ca); err != nil {
			return err
		}
		for len(r.Authorities) > 1 && r.Authorities[0].NeededUntilUnixMicros < now.UnixMicro() {
			dropOldest(r)
		}
		// A revocation is kept for NodeLifetime after its certificate has expired, as a margin for wrong clocks.
		maps.DeleteFunc(r.Revoked, func(_ string, expires int64) bool {
			return expires < now.Add(-NodeLifetime).UnixMicro()
		})
		ended, err := a.endedRecords(ctx, r, now, sweep)
		if err == nil && len(ended) == 0 && proto.Equal(r, before) {
			return errUnchanged
		}
		for _, key := range ended[:min(len(ended), sweepBatch)] {
			txn.Delete(key)
		}
		sweep = sweep && len(ended) <= sweepBatch // otherwise the next round continues
		return err
	})
	if err == nil && sweep {
		a.lastSweep = now
	}
	return err
}

// endedRecords returns the keys of the tokens that have expired, and optionally those of the certificates that are no
// longer valid.
func (a *Authority) endedRecords(
	ctx context.Context, r *clusterpb.TrustRecord, now time.Time, certificates bool,
) (keys [][]byte, err error) {
	for _, t := range a.creds.view.Load().tokens {
		if !isOpen(t, 0 /* removedNodes */, now) {
			keys = append(keys, sysrecords.TokenKey(t.Id))
		}
	}
	if !certificates {
		return keys, nil
	}
	all, err := sysrecords.Certificates(ctx, a.cluster)
	for _, c := range all {
		if !isValid(c, r, now) {
			keys = append(keys, sysrecords.CertificateKey(c.Serial))
		}
	}
	return keys, err
}

// syncAll calls Sync on all nodes. The result has the error of each node that failed.
func (a *Authority) syncAll(ctx context.Context) ([]*clusterpb.NodeCertificate, error) {
	nodes, err := sysrecords.Nodes(ctx, a.cluster)
	if err != nil {
		return nil, err
	}
	nodes = slices.DeleteFunc(nodes, func(n *metapb.NodeRecord) bool { return liveness.IsFinal(n.State) })
	results := make([]*clusterpb.NodeCertificate, len(nodes))
	var g errgroup.Group
	g.SetLimit(syncFanout)
	for i, n := range nodes {
		g.Go(func() error {
			results[i] = &clusterpb.NodeCertificate{NodeId: n.NodeId}
			resp, err := clusterpb.NewSignerClient(a.cluster.Conn(base.NodeID(n.NodeId))).Sync(ctx,
				&clusterpb.SyncRequest{})
			if err != nil {
				results[i].Error = failureReason(err)
			} else if resp.Certificate != nil {
				proto.Merge(results[i], resp.Certificate)
			}
			return nil
		})
	}
	return results, g.Wait()
}

// syncAllOrFail is like syncAll, but returns an error if any node fails.
func (a *Authority) syncAllOrFail(ctx context.Context) ([]*clusterpb.NodeCertificate, error) {
	results, err := a.syncAll(ctx)
	for _, r := range results {
		if r.Error != "" {
			return nil, &base.Refused{
				For:     base.RefusedState,
				Reason:  fmt.Sprintf("%s is not ready for TLS: %s", base.NodeID(r.NodeId), r.Error),
				Instead: "start or remove it, then repeat the command",
			}
		}
	}
	return results, err
}

// failureReason returns the reason why a call to a node has failed.
func failureReason(err error) string {
	if silent := (*base.NotLeader)(nil); errors.As(err, &silent) {
		return "no response"
	}
	return err.Error()
}
