package vault

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/rollout"
	"github.com/cairndb/cairn/node/sysrecords"
)

var errInsecure = &base.Refused{
	For:     base.RefusedState,
	Reason:  "an insecure cluster has no keys with which it could encrypt secrets",
	Instead: "secure it with cairn ca init",
}

func noReaders(group string) error {
	return &base.Refused{
		For:     base.RefusedState,
		Reason:  fmt.Sprintf("no node runs an agent of the group %q", group),
		Instead: "check the name, or start the database's nodes first",
	}
}

// SetSecret implements clusterpb.VaultServer.
func (v *Vault) SetSecret(ctx context.Context, req *clusterpb.SetSecretRequest) (*clusterpb.SetSecretResponse, error) {
	if err := errors.Join(rollout.CheckDocumentName(req.Group), rollout.CheckDocumentName(req.Name)); err != nil {
		return nil, &base.Refused{For: base.RefusedMalformed, Reason: err.Error()}
	}
	if req.Value == "" || len(req.Value) > MaxSecretBytes {
		reason := fmt.Sprintf("a secret must have from 1 to %d bytes", MaxSecretBytes)
		return nil, &base.Refused{For: base.RefusedMalformed, Reason: reason}
	}
	readers, err := v.readers(ctx, req.Group)
	if err != nil {
		return nil, err
	}
	key := sysrecords.GroupSecretKey(req.Group, req.Name)
	present, err := sysrecords.GroupSecrets(ctx, v.cfg.Cluster, req.Group)
	if err != nil {
		return nil, err
	}
	isSame := func(kv *mvccpb.KeyValue) bool { return string(kv.Key) == string(key) }
	if len(present) >= maxSecrets && !slices.ContainsFunc(present, isSame) {
		return nil, &base.Refused{
			For:     base.RefusedState,
			Reason:  fmt.Sprintf("%s has %d secrets, which is the limit", req.Group, len(present)),
			Instead: "delete one with cairn secret rm",
		}
	}
	record := &clusterpb.SecretRecord{Group: req.Group, Name: req.Name, ChangedUnixMicros: v.cfg.Now().UnixMicro()}
	record.Value, err = seal([]byte(req.Value), key, readers)
	if err != nil {
		return nil, err
	}
	var txn sysrecords.Txn
	if req.IfAbsent {
		txn.IfAbsent(key)
	}
	txn.PutMessage(key, record)
	stored, err := txn.Commit(ctx, v.cfg.Cluster)
	if err != nil {
		return nil, err
	}
	return &clusterpb.SetSecretResponse{Stored: stored, Behind: v.syncAll(ctx, req.Group, readers)}, nil
}

// DeleteSecret implements clusterpb.VaultServer.
func (v *Vault) DeleteSecret(
	ctx context.Context, req *clusterpb.DeleteSecretRequest,
) (*clusterpb.DeleteSecretResponse, error) {
	kv, err := sysrecords.Get(ctx, v.cfg.Cluster, sysrecords.GroupSecretKey(req.Group, req.Name))
	if err != nil {
		return nil, err
	}
	if kv.ModRevision == 0 {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("there is no secret %q", req.Group+"/"+req.Name),
			Instead: "list the secrets with cairn secret ls",
		}
	}
	var txn sysrecords.Txn
	txn.Delete(kv.Key)
	if _, err := txn.Commit(ctx, v.cfg.Cluster); err != nil {
		return nil, err
	}
	return &clusterpb.DeleteSecretResponse{Behind: v.syncAll(ctx, req.Group, readersOf(v.cfg.Nodes(), req.Group))}, nil
}

// ListSecrets implements clusterpb.VaultServer.
func (v *Vault) ListSecrets(
	ctx context.Context, req *clusterpb.ListSecretsRequest,
) (*clusterpb.ListSecretsResponse, error) {
	kvs, err := sysrecords.GroupSecrets(ctx, v.cfg.Cluster, req.Group)
	if err != nil {
		return nil, err
	}
	secrets, err := sysrecords.DecodeAll[clusterpb.SecretRecord](kvs)
	resp, nodes := &clusterpb.ListSecretsResponse{}, v.cfg.Nodes()
	for _, s := range secrets {
		resp.Secrets = append(resp.Secrets, &clusterpb.SecretInfo{
			Group:             s.Group,
			Name:              s.Name,
			ChangedUnixMicros: s.ChangedUnixMicros,
			Readers:           holdersOf(s.Value, nodes),
		})
	}
	return resp, err
}

// GetGroupAuthority implements clusterpb.VaultServer.
func (v *Vault) GetGroupAuthority(
	ctx context.Context, req *clusterpb.GetGroupAuthorityRequest,
) (*clusterpb.GetGroupAuthorityResponse, error) {
	r, err := v.requireAuthority(ctx, req.Group, func(*clusterpb.GroupAuthorityRecord) error { return nil })
	if err != nil {
		return nil, err
	}
	return &clusterpb.GetGroupAuthorityResponse{Authorities: trusted(r)}, nil
}

// RotateGroupAuthority implements clusterpb.VaultServer.
func (v *Vault) RotateGroupAuthority(
	ctx context.Context, req *clusterpb.RotateGroupAuthorityRequest,
) (*clusterpb.RotateGroupAuthorityResponse, error) {
	readers, err := v.readers(ctx, req.Group)
	if err != nil {
		return nil, err
	}
	r, err := v.requireAuthority(ctx, req.Group, func(r *clusterpb.GroupAuthorityRecord) error {
		r.Wanted = signer(r).Number + 1
		if req.Now { // needs no existing key
			return v.addAuthority(req.Group, r, nil /* previous */, readers)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	v.syncAll(ctx, req.Group, readers) // the second round ends the agents' trust in the previous root
	behind := v.syncAll(ctx, req.Group, readers)
	return &clusterpb.RotateGroupAuthorityResponse{Authority: r.Wanted, Behind: behind}, nil
}

// SyncReaders makes the readers of a group notice a change of its records now. Those that are down notice it later.
func (v *Vault) SyncReaders(ctx context.Context, group string) {
	v.syncAll(ctx, group, readersOf(v.cfg.Nodes(), group))
}

// requireAuthority is updateAuthority for a CA that must exist.
func (v *Vault) requireAuthority(
	ctx context.Context, group string, change func(*clusterpb.GroupAuthorityRecord) error,
) (*clusterpb.GroupAuthorityRecord, error) {
	return v.updateAuthority(ctx, group, func(r *clusterpb.GroupAuthorityRecord) error {
		if signer(r) == nil {
			return &base.Refused{
				For:     base.RefusedUnknown,
				Reason:  fmt.Sprintf("the group %q has no CA", group),
				Instead: "it gets one when the cluster is secure, and an agent that takes certificates has attached",
			}
		}
		return change(r)
	})
}

// readers returns the current readers of a group. There is at least one.
func (v *Vault) readers(ctx context.Context, group string) ([]*metapb.NodeRecord, error) {
	if v.cfg.SealKey() == nil {
		return nil, errInsecure
	}
	nodes, err := sysrecords.Nodes(ctx, v.cfg.Cluster)
	readers := readersOf(nodes, group)
	if err == nil && len(readers) == 0 {
		err = noReaders(group)
	}
	return readers, err
}

// syncAll calls SyncVault on some nodes, and returns the reason of each failure.
func (v *Vault) syncAll(ctx context.Context, group string, nodes []*metapb.NodeRecord) map[uint64]string {
	var mu sync.Mutex
	behind := map[uint64]string{}
	var calls errgroup.Group
	calls.SetLimit(syncFanout)
	for _, n := range nodes {
		calls.Go(func() error {
			peer := clusterpb.NewVaultPeerClient(v.cfg.Cluster.Conn(base.NodeID(n.NodeId)))
			_, err := peer.SyncVault(ctx, &clusterpb.SyncVaultRequest{Group: group})
			mu.Lock()
			defer mu.Unlock()
			if _, silent := errors.AsType[*base.NotLeader](err); silent {
				behind[n.NodeId] = "no response"
			} else if err != nil {
				behind[n.NodeId] = status.Convert(err).Message()
			}
			return nil
		})
	}
	_ = calls.Wait() // no call returns an error
	return behind
}
