package authn

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// unseal decrypts the current CA's private key, and returns the CA. It fails unless the key was sealed for this node.
func (a *Authority) unseal(r *clusterpb.TrustRecord) (*pki.Authority, error) {
	sealed, ok := r.SealedKeys[uint64(a.creds.self())]
	if !ok {
		return nil, fmt.Errorf("%s does not hold the CA's key", a.creds.self())
	}
	return pki.Unseal(signingCA(r).Certificate, sealed, a.creds.view.Load().sealKey)
}

// shareKey seals (encrypts) the CA's key for each node with a replica of `sys`. Every node that holds the key calls
// shareKey, so new replicas get the key even if all replicas of `sys` move at once. Only the leader of `sys` deletes
// the sealed keys of other nodes, because only the leader is sure to know the current replicas.
func (a *Authority) shareKey(r *clusterpb.TrustRecord, ca *pki.Authority) (err error) {
	sys := a.cluster.Where(base.KeyspaceSys, nil)
	replicas := sys.Range.GetReplicas()
	for _, replica := range replicas {
		node := a.creds.cfg.Registry.Record(base.NodeID(replica.NodeId))
		if r.SealedKeys[replica.NodeId] != nil || len(node.GetSealKey()) == 0 || liveness.IsFinal(node.State) {
			continue
		}
		r.SealedKeys[replica.NodeId], err = ca.Seal(node.SealKey)
		if err != nil {
			return err
		}
	}
	for node := range r.SealedKeys {
		hasReplica := slices.ContainsFunc(replicas, func(r *metapb.Replica) bool { return r.NodeId == node })
		if self := a.creds.self(); !hasReplica && sys.Leader == self && base.NodeID(node) != self {
			delete(r.SealedKeys, node)
		}
	}
	return nil
}

// callKeyHolder makes an idempotent call to the holders of the CA's key until one succeeds or refuses, starting with
// this node.
func (a *Authority) callKeyHolder(r *clusterpb.TrustRecord, call func(clusterpb.SignerClient) error) error {
	if signingCA(r) == nil {
		return errInsecure
	}
	holders := slices.Collect(maps.Keys(r.SealedKeys))
	if i := slices.Index(holders, uint64(a.creds.self())); i > 0 {
		holders[0], holders[i] = holders[i], holders[0]
	}
	var errs []error
	for _, node := range holders {
		err := call(clusterpb.NewSignerClient(a.cluster.Conn(base.NodeID(node))))
		if code := status.Code(err); code == codes.OK || code == codes.InvalidArgument ||
			code == codes.FailedPrecondition {
			return err
		}
		errs = append(errs, fmt.Errorf("%s: %s", base.NodeID(node), failureReason(err)))
	}
	return &base.Refused{
		For:     base.RefusedState,
		Reason:  fmt.Sprintf("all nodes that hold the CA's key failed to sign: %v", errs),
		Instead: "try again; if all of them are lost, run cairn ca rotate --now",
	}
}

// sign asks a node that holds the CA's key to sign a certificate.
func (a *Authority) sign(
	ctx context.Context, r *clusterpb.TrustRecord, req *clusterpb.SignRequest,
) (resp *clusterpb.SignResponse, err error) {
	err = a.callKeyHolder(r, func(holder clusterpb.SignerClient) error {
		resp, err = holder.Sign(ctx, req)
		return err
	})
	return resp, err
}

// Sign implements clusterpb.SignerServer.
func (a *Authority) Sign(ctx context.Context, req *clusterpb.SignRequest) (*clusterpb.SignResponse, error) {
	r, _, err := a.readTrust(ctx)
	if err != nil {
		return nil, err
	}
	return a.signLocally(ctx, r, req)
}

// signLocally signs a certificate with this node's key of the CA in r.
func (a *Authority) signLocally(
	ctx context.Context, r *clusterpb.TrustRecord, req *clusterpb.SignRequest,
) (*clusterpb.SignResponse, error) {
	key, err := x509.ParsePKIXPublicKey(req.PublicKey)
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "invalid public key: %v", err)
	}
	ca, err := a.unseal(r)
	if err != nil {
		return nil, err
	}
	ttl := time.Duration(req.TtlMicros) * time.Microsecond
	template := pki.UserTemplate(req.User, a.now(), ttl)
	if req.NodeId != 0 {
		if err := a.checkNodeKey(ctx, base.NodeID(req.NodeId), req.PublicKey); err != nil {
			return nil, err
		}
		template = pki.NodeTemplate(a.creds.cfg.Identity().ClusterId, base.NodeID(req.NodeId), req.Hosts, a.now(), ttl)
	}
	der, err := ca.Sign(template, key)
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "cannot sign the certificate: %v", err)
	}
	resp := &clusterpb.SignResponse{Chain: [][]byte{der}, Authority: signingCA(r).Number}
	for _, later := range slices.Backward(r.Authorities[1:]) {
		resp.Chain = append(resp.Chain, later.CrossSigned)
	}
	return resp, nil
}

// checkNodeKey returns an error unless the node is a member and has this key in its record. This node's own key is
// accepted without a record, because the founder of a cluster has no record at first.
func (a *Authority) checkNodeKey(ctx context.Context, node base.NodeID, key []byte) error {
	if own, _ := a.creds.PublicKeys(); node == a.creds.self() && bytes.Equal(key, own) {
		return nil
	}
	kv, err := sysrecords.Get(ctx, a.cluster, sysrecords.NodeKey(uint64(node)))
	if err != nil {
		return err
	}
	r := &metapb.NodeRecord{}
	if err := sysrecords.Decode(kv, r); err != nil {
		return err
	}
	if !bytes.Equal(r.PublicKey, key) || liveness.IsFinal(r.State) {
		return status.Errorf(codes.FailedPrecondition, "%s is not a member with this key", node)
	}
	return nil
}
