package authn

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/router"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Cluster reads and writes `sys`, and calls other nodes. router.Router implements it.
type Cluster interface {
	sysrecords.KV
	Conn(base.NodeID) grpc.ClientConnInterface
	Where(ks base.KeyspaceID, key []byte) router.Location
}

// Authority runs the cluster's certificate authority (CA) on one member: it manages join tokens and certificates, and
// keeps the node's Credentials up to date. It is safe for concurrent use.
type Authority struct {
	clusterpb.UnimplementedTrustServer
	clusterpb.UnimplementedSignerServer
	creds   *Credentials
	cluster Cluster
	// founderUses is the number of uses of the token with which the cluster is created.
	founderUses int

	syncing   chan struct{} // serializes Sync, so that an older read never replaces a newer one
	lastSweep time.Time     // last deletion of expired certificates; used only by run
	wake      chan struct{} // capacity 1
	ctx       context.Context
	cancel    context.CancelFunc
	wg        sync.WaitGroup
}

var errInsecure = &base.Refused{
	For:     base.RefusedState,
	Reason:  "this cluster is insecure and has no CA",
	Instead: "create one with cairn ca init",
}

// NewAuthority returns the Authority of a member. If the node has founded the cluster, the first join token can be used
// max(others, TokenUses) times.
func NewAuthority(creds *Credentials, cluster Cluster, others int) *Authority {
	a := &Authority{
		creds:       creds,
		cluster:     cluster,
		founderUses: max(others, TokenUses),
		syncing:     make(chan struct{}, 1),
		wake:        make(chan struct{}, 1),
	}
	a.ctx, a.cancel = context.WithCancel(context.Background())
	return a
}

// Start starts the background work.
func (a *Authority) Start() { a.wg.Go(a.run) }

// Stop stops the background work.
func (a *Authority) Stop() {
	a.cancel()
	a.wg.Wait()
}

func (a *Authority) now() time.Time { return a.creds.cfg.Now() }

// readTrust returns the cluster's trust record (its CAs and revocations) and its revision. In an insecure cluster the
// record is empty and the revision 0.
func (a *Authority) readTrust(ctx context.Context) (*clusterpb.TrustRecord, int64, error) {
	kv, err := sysrecords.Get(ctx, a.cluster, sysrecords.TrustKey())
	if err != nil {
		return nil, 0, err
	}
	r := &clusterpb.TrustRecord{}
	return r, kv.ModRevision, sysrecords.Decode(kv, r)
}

// errUnchanged tells update that its callback has nothing to write.
var errUnchanged = errors.New("unchanged")

// update lets the callback modify the trust record and add further writes, and commits both by compare-and-swap on the
// trust record. All records of this package are written that way, so none that the callback has read can have changed
// before the commit. After a conflict, the callback runs again.
func (a *Authority) update(ctx context.Context, change func(*clusterpb.TrustRecord, *sysrecords.Txn) error) error {
	for range updateTries {
		r, revision, err := a.readTrust(ctx)
		if err != nil {
			return err
		}
		number := signingCA(r).GetNumber()
		var txn sysrecords.Txn
		txn.IfModRevision(sysrecords.TrustKey(), revision)
		if err := change(r, &txn); err == errUnchanged {
			return nil
		} else if err != nil {
			return err
		}
		assert.Debug(signingCA(r).GetNumber() >= number, "an earlier CA signs again")
		assert.Debug(signingCA(r) == nil || len(r.SealedKeys) > 0, "no node holds the key of the CA")
		txn.PutMessage(sysrecords.TrustKey(), r)
		if done, err := txn.Commit(ctx, a.cluster); done || err != nil {
			return err
		}
	}
	return &base.Throttled{What: "changes of certificates and tokens", RetryAfter: syncRetry}
}

// signingCA returns the authority that signs, or nil in an insecure cluster.
func signingCA(r *clusterpb.TrustRecord) *clusterpb.Authority {
	if len(r.GetAuthorities()) == 0 {
		return nil
	}
	return r.Authorities[len(r.Authorities)-1]
}

// addAuthority adds a new CA, whose key only this node holds at first. previous cross-signs the new CA, unless it is
// nil.
func (a *Authority) addAuthority(r *clusterpb.TrustRecord, previous *pki.Authority) error {
	next := &clusterpb.Authority{Number: signingCA(r).GetNumber() + 1}
	ca, err := pki.NewAuthority(a.creds.cfg.Identity().ClusterId, next.Number, a.now())
	if err != nil {
		return err
	}
	next.Certificate = ca.Certificate.Raw
	if previous != nil {
		next.CrossSigned, err = previous.CrossSign(ca)
		if err != nil {
			return err
		}
	}
	r.Authorities = append(r.Authorities, next)
	_, sealKey := a.creds.PublicKeys()
	sealed, err := ca.Seal(sealKey)
	r.SealedKeys = map[uint64][]byte{uint64(a.creds.self()): sealed}
	return errors.Join(err, a.shareKey(r, ca))
}

// dropOldest ends the trust in the oldest CA. It keeps the certificate that links that CA to its predecessor, because a
// node that is down may trust only the predecessor.
func dropOldest(r *clusterpb.TrustRecord) {
	if link := r.Authorities[0].CrossSigned; len(link) > 0 {
		r.FormerLinks = append(r.FormerLinks, link)
		r.FormerLinks = r.FormerLinks[max(0, len(r.FormerLinks)-maxFormerLinks):]
	}
	r.Authorities = r.Authorities[1:]
}

// InitAuthority implements clusterpb.TrustServer.
func (a *Authority) InitAuthority(
	ctx context.Context, _ *clusterpb.InitAuthorityRequest,
) (*clusterpb.InitAuthorityResponse, error) {
	steps := []func(*clusterpb.TrustRecord, *sysrecords.Txn) error{
		func(r *clusterpb.TrustRecord, _ *sysrecords.Txn) error {
			if signingCA(r) != nil {
				return errUnchanged
			}
			if err := a.creds.updateView(func(v *view) error { return ensureKeys(v.state) }); err != nil {
				return err
			}
			return a.addAuthority(r, nil)
		},
		// This step only adds a round of Sync. A node may have joined without a token just before the member that
		// admitted it learned of the CA, and the extra round reaches that node.
		func(*clusterpb.TrustRecord, *sysrecords.Txn) error { return errUnchanged },
		func(r *clusterpb.TrustRecord, _ *sysrecords.Txn) error { r.AllNodesReady = true; return nil },
	}
	for _, step := range steps {
		if _, err := a.syncAllOrFail(ctx); err != nil {
			return nil, err
		}
		if err := a.update(ctx, step); err != nil {
			return nil, err
		}
	}
	nodes, err := a.syncAllOrFail(ctx)
	return &clusterpb.InitAuthorityResponse{Nodes: nodes}, err
}

// RotateAuthority implements clusterpb.TrustServer. A rotation needs no separate phase to distribute the new CA: nodes
// know each other by their keys, and certificates of the new CA come with that CA's cross-signed certificate, so they
// are valid for clients and nodes that know only the previous CA.
func (a *Authority) RotateAuthority(
	ctx context.Context, req *clusterpb.RotateAuthorityRequest,
) (*clusterpb.RotateAuthorityResponse, error) {
	r, _, err := a.readTrust(ctx)
	if err != nil {
		return nil, err
	}
	if !r.AllNodesReady {
		return nil, errInsecure
	}
	if req.Now {
		err = a.rotateNow(ctx, r)
	} else {
		err = a.callKeyHolder(r, func(holder clusterpb.SignerClient) error {
			_, err := holder.Succeed(ctx, &clusterpb.SucceedRequest{Authority: signingCA(r).Number})
			return err
		})
	}
	if err != nil {
		return nil, err
	}
	nodes, err := a.syncAll(ctx)
	return &clusterpb.RotateAuthorityResponse{Authority: signingCA(r).Number + 1, Nodes: nodes}, err
}

// rotateNow replaces all CAs of a record by a new one. It prefers a node that holds the current key, which can link the
// two CAs. But it needs no key, so it also works if all such nodes are lost.
func (a *Authority) rotateNow(ctx context.Context, read *clusterpb.TrustRecord) error {
	number := signingCA(read).GetNumber()
	asksHolder := read.SealedKeys[uint64(a.creds.self())] == nil
	if asksHolder {
		ctx, cancel := context.WithTimeout(ctx, keyHolderWait)
		defer cancel()
		_ = a.callKeyHolder(read, func(holder clusterpb.SignerClient) error { // the record shows the outcome
			_, err := holder.Succeed(ctx, &clusterpb.SucceedRequest{Authority: number, Now: true})
			return err
		})
	}
	return a.update(ctx, func(r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		if asksHolder && len(r.Authorities) == 1 && signingCA(r).Number > number {
			return errUnchanged
		}
		return a.replaceAuthorities(ctx, r, txn)
	})
}

// replaceAuthorities adds a new CA, and ends all other CAs and all tokens.
func (a *Authority) replaceAuthorities(ctx context.Context, r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
	tokens, err := sysrecords.Tokens(ctx, a.cluster)
	if err != nil {
		return err
	}
	for _, t := range tokens {
		txn.Delete(sysrecords.TokenKey(t.Id))
	}
	previous, _ := a.unseal(r) // nil without the key; the new CA then has no link
	if err := a.addAuthority(r, previous); err != nil {
		return err
	}
	for len(r.Authorities) > 1 {
		dropOldest(r)
	}
	r.Revoked = nil
	return nil
}

// Succeed implements clusterpb.SignerServer. It creates the successor of the current CA.
func (a *Authority) Succeed(ctx context.Context, req *clusterpb.SucceedRequest) (*clusterpb.SucceedResponse, error) {
	return &clusterpb.SucceedResponse{}, a.update(ctx, func(r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		if signingCA(r).GetNumber() != req.Authority {
			return errUnchanged
		}
		if req.Now {
			return a.replaceAuthorities(ctx, r, txn)
		}
		if len(r.Authorities) >= maxAuthorities {
			return status.Errorf(codes.FailedPrecondition,
				"%d CAs are still trusted: wait until the oldest ends (cairn ca status), or distrust all with --now",
				len(r.Authorities))
		}
		previous, err := a.unseal(r)
		if err != nil {
			return err
		}
		trustUntil(signingCA(r), a.now().Add(NodeLifetime))
		return a.addAuthority(r, previous)
	})
}

func trustUntil(a *clusterpb.Authority, t time.Time) {
	a.NeededUntilUnixMicros = max(a.NeededUntilUnixMicros, t.UnixMicro())
}

// GetAuthority implements clusterpb.TrustServer.
func (a *Authority) GetAuthority(
	ctx context.Context, _ *clusterpb.GetAuthorityRequest,
) (*clusterpb.GetAuthorityResponse, error) {
	r, _, err := a.readTrust(ctx)
	if err != nil {
		return nil, err
	}
	if signingCA(r) == nil {
		return nil, errInsecure
	}
	nodes, err := a.syncAll(ctx)
	return &clusterpb.GetAuthorityResponse{
		Authorities: r.Authorities,
		KeyHolders:  slices.Sorted(maps.Keys(r.SealedKeys)),
		Nodes:       nodes,
	}, err
}
