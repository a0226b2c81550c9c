package authn

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// TokenFile is a file in the store's directory. If the founder of a cluster was given no join token, it creates one and
// writes it to this file.
const TokenFile = "join-token"

func removedNodes(nodes []*metapb.NodeRecord) (n uint32) {
	for _, r := range nodes {
		if liveness.IsFinal(r.State) {
			n++
		}
	}
	return n
}

// isOpen reports whether a token authenticates its holders: it has not expired, and no node has been removed since its
// creation. A token without uses left stays open, so that the nodes that have used it can repeat their requests.
func isOpen(t *clusterpb.TokenRecord, removedNodes uint32, now time.Time) bool {
	return now.UnixMicro() < t.ExpiresUnixMicros && removedNodes <= t.RemovedNodes
}

// lostRemovals returns the number of node removals that are in this node's registry, but not in `sys`. That happens if
// `sys` was recovered from a replica that had missed them. A new token records the number of removals in `sys`, so the
// lost removals would otherwise invalidate it at once. If the registry's count invalidates no token, lostRemovals
// returns 0 without reading `sys`.
func (a *Authority) lostRemovals(ctx context.Context, tokens []*clusterpb.TokenRecord) (uint32, error) {
	// Copy the registry before reading `sys`, so that a concurrent removal does not count as lost.
	known := slices.Clone(a.creds.cfg.Registry.Nodes())
	removed := removedNodes(known)
	if !slices.ContainsFunc(tokens, func(t *clusterpb.TokenRecord) bool { return t.RemovedNodes < removed }) {
		return 0, nil
	}
	nodes, err := sysrecords.Nodes(ctx, a.cluster)
	if err != nil {
		return 0, err
	}
	recorded := make(map[uint64]bool)
	for _, n := range nodes {
		recorded[n.NodeId] = liveness.IsFinal(n.State)
	}
	return removedNodes(slices.DeleteFunc(known, func(n *metapb.NodeRecord) bool { return recorded[n.NodeId] })), nil
}

func (a *Authority) putFounderToken(txn *sysrecords.Txn) error {
	t, cfg := a.creds.token, &a.creds.cfg
	txn.PutMessage(sysrecords.TokenKey(t.ID), &clusterpb.TokenRecord{
		Id:                t.ID,
		Secret:            t.Secret,
		ExpiresUnixMicros: a.now().Add(TokenLifetime).UnixMicro(),
		Uses:              uint32(a.founderUses),
	})
	if cfg.Token != "" {
		return nil
	}
	return platform.WriteFile(filepath.Join(cfg.StoreDir, TokenFile), []byte(t.Text()+"\n"), 0o600)
}

// openTokens reads the open tokens, and the number of removed nodes.
func (a *Authority) openTokens(ctx context.Context) (open []*clusterpb.TokenRecord, removed uint32, err error) {
	nodes, err := sysrecords.Nodes(ctx, a.cluster)
	if err != nil {
		return nil, 0, err
	}
	removed = removedNodes(nodes)
	all, err := sysrecords.Tokens(ctx, a.cluster)
	open = slices.DeleteFunc(all, func(t *clusterpb.TokenRecord) bool { return !isOpen(t, removed, a.now()) })
	return open, removed, err
}

// Admit returns *base.Refused unless the caller in ctx may join with the given record. It consumes one use of the
// caller's token, unless the same node has used that token before.
func (a *Authority) Admit(ctx context.Context, node *metapb.NodeRecord) error {
	refuse := func(reason string) error {
		return &base.Refused{For: base.RefusedState, Reason: reason}
	}
	who := caller.FromContext(ctx)
	switch {
	case a.creds.view.Load().key == nil && len(node.GetPublicKey()) == 0:
		return nil
	case who.Key == "":
		return refuse("this cluster admits nodes only by token")
	case who.Key != string(node.GetPublicKey()):
		return refuse("the node's record does not have the key of its connection")
	case who.Kind == caller.Node:
		return nil // it has joined, but the response was lost
	}
	return a.update(ctx, func(_ *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		open, _, err := a.openTokens(ctx)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(open, func(t *clusterpb.TokenRecord) bool { return t.Id == who.Name })
		switch {
		case i < 0:
			return refuse(fmt.Sprintf("join token %s has ended", who.Name))
		case slices.ContainsFunc(open[i].UsedBy, func(key []byte) bool { return bytes.Equal(key, node.PublicKey) }):
			return errUnchanged
		case len(open[i].UsedBy) >= int(open[i].Uses):
			return refuse(fmt.Sprintf("join token %s has no uses left", who.Name))
		}
		open[i].UsedBy = append(open[i].UsedBy, node.PublicKey)
		assert.Debug(len(open[i].UsedBy) <= int(open[i].Uses), "a join token admits more nodes than it may")
		txn.PutMessage(sysrecords.TokenKey(who.Name), open[i])
		return nil
	})
}

// CreateToken implements clusterpb.TrustServer.
func (a *Authority) CreateToken(
	ctx context.Context, req *clusterpb.CreateTokenRequest,
) (*clusterpb.CreateTokenResponse, error) {
	ttl, err := lifetime(req.TtlMicros, TokenLifetime, UserLifetime)
	if err != nil {
		return nil, err
	}
	if req.Uses > maxTokenUses {
		return nil, &base.Refused{
			For:    base.RefusedMalformed,
			Reason: fmt.Sprintf("%d uses exceed the limit of %d", req.Uses, maxTokenUses),
		}
	}
	token := pki.NewToken()
	record := &clusterpb.TokenRecord{
		Id:                token.ID,
		Secret:            token.Secret,
		ExpiresUnixMicros: a.now().Add(ttl).UnixMicro(),
		Uses:              cmp.Or(req.Uses, TokenUses),
	}
	err = a.update(ctx, func(r *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		if !r.AllNodesReady {
			return errInsecure
		}
		open, removed, err := a.openTokens(ctx)
		if len(open) >= maxTokens {
			return &base.Refused{
				For:     base.RefusedState,
				Reason:  fmt.Sprintf("%d tokens are open", len(open)),
				Instead: "revoke some with cairn token revoke",
			}
		}
		record.RemovedNodes = removed
		if req.SurvivesRemovals {
			record.RemovedNodes = math.MaxUint32
		}
		for _, t := range a.creds.view.Load().tokens { // delete the tokens that a removal has ended
			if t.RemovedNodes < removed {
				txn.Delete(sysrecords.TokenKey(t.Id))
			}
		}
		txn.PutMessage(sysrecords.TokenKey(token.ID), record)
		return err
	})
	if err != nil {
		return nil, err
	}
	record.Secret = nil
	_, err = a.syncAll(ctx)
	return &clusterpb.CreateTokenResponse{Token: token.Text(), Record: record}, err
}

// lifetime validates a requested lifetime and returns it. For 0, it returns the default.
func lifetime(micros int64, defaultTTL, maxTTL time.Duration) (time.Duration, error) {
	if micros < 0 || micros > maxTTL.Microseconds() {
		return 0, &base.Refused{
			For:    base.RefusedMalformed,
			Reason: fmt.Sprintf("the lifetime must be positive and at most %.0fh", maxTTL.Hours()),
		}
	}
	return cmp.Or(time.Duration(micros)*time.Microsecond, defaultTTL), nil
}

// ListTokens implements clusterpb.TrustServer.
func (a *Authority) ListTokens(
	ctx context.Context, _ *clusterpb.ListTokensRequest,
) (*clusterpb.ListTokensResponse, error) {
	open, _, err := a.openTokens(ctx)
	for _, t := range open {
		t.Secret = nil
	}
	return &clusterpb.ListTokensResponse{Tokens: open}, err
}

// RevokeToken implements clusterpb.TrustServer.
func (a *Authority) RevokeToken(
	ctx context.Context, req *clusterpb.RevokeTokenRequest,
) (*clusterpb.RevokeTokenResponse, error) {
	err := a.update(ctx, func(_ *clusterpb.TrustRecord, txn *sysrecords.Txn) error {
		kv, err := sysrecords.Get(ctx, a.cluster, sysrecords.TokenKey(req.Id))
		if err == nil && kv.ModRevision == 0 {
			return &base.Refused{
				For:     base.RefusedUnknown,
				Reason:  "unknown token id",
				Instead: "list the ids with cairn token ls",
			}
		}
		txn.Delete(sysrecords.TokenKey(req.Id))
		return err
	})
	if err == nil {
		_, err = a.syncAll(ctx)
	}
	return &clusterpb.RevokeTokenResponse{}, err
}
