package vault

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// run syncs a group until the vault stops.
func (v *Vault) run(g *localGroup) {
	backoff := base.Backoff{Min: syncRetry, Max: syncInterval}
	for failures := 0; ; {
		var tick <-chan time.Time // an insecure cluster gets its keys with a change of the nodes' records
		if v.cfg.SealKey() != nil {
			pause := min(syncInterval, v.cfg.Lifetime/10)
			if err := v.sync(v.ctx, g); err == nil {
				failures = 0
				_ = g.ApplySecrets(v.ctx) // cairn config status shows a failure
			} else {
				failures++
				pause = min(pause, backoff.After(failures))
				v.cfg.Logger.Debug("cannot update the credentials of a group", "group", g.Name, "error", err)
			}
			tick = time.After(pause)
		}
		select {
		case <-v.ctx.Done():
			return
		case <-g.wake:
		case <-tick:
		}
	}
}

// SyncVault implements clusterpb.VaultPeerServer. Unlike Sync, it also waits until the group's settings have the
// present secrets.
func (v *Vault) SyncVault(ctx context.Context, req *clusterpb.SyncVaultRequest) (*clusterpb.SyncVaultResponse, error) {
	err := v.Sync(ctx, req.Group)
	if g := v.groups[req.Group]; g != nil && err == nil {
		err = g.ApplySecrets(ctx)
	}
	return &clusterpb.SyncVaultResponse{}, err
}

// Sync brings a group up to date now. It does nothing if the node has no such group, or is insecure.
func (v *Vault) Sync(ctx context.Context, group string) error {
	if g := v.groups[group]; g != nil && v.cfg.SealKey() != nil {
		return v.sync(ctx, g)
	}
	return nil
}

// sync reads the records of a group, renews the certificate if that is due, and passes both to the storage. If `sys`
// does not answer, it continues with the saved records.
func (v *Vault) sync(ctx context.Context, g *localGroup) error {
	ctx, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	if err := g.syncing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer g.syncing.Release(1)
	storage, storageErr := g.Storage()
	old, next := g.state.Load(), &clusterpb.VaultState{}
	proto.Merge(next, old)
	readErr := v.read(ctx, g.Name, storage != nil, next)
	if readErr != nil && old == nil {
		return readErr
	}
	renewErr := v.renew(g, next)
	g.state.Store(next) // also if it cannot be saved: a full disk must not let the certificate expire
	saveErr := v.save(g, next)
	if storage != nil && next.Certificate != nil {
		storageErr = v.deliver(ctx, g, storage, next, readErr == nil && renewErr == nil)
	}
	return cmp.Or(readErr, renewErr, saveErr, storageErr)
}

// read replaces the records in state by those in `sys`, and does the work that these records leave to their readers.
func (v *Vault) read(ctx context.Context, group string, needsAuthority bool, state *clusterpb.VaultState) error {
	ctx, cancel := context.WithTimeout(ctx, syncReadTimeout)
	defer cancel()
	secrets, err := v.readAndShareSecrets(ctx, group)
	if err != nil {
		return err
	}
	state.Secrets = secrets
	if !needsAuthority {
		return nil
	}
	authority, err := v.updateAuthority(ctx, group, func(r *clusterpb.GroupAuthorityRecord) error {
		// A recovery of `sys` may have lost the CA that the clients know.
		if lastNumber(r) < lastNumber(state.Authority) {
			r.Reset()
			proto.Merge(r, state.Authority)
		}
		return v.maintainAuthority(ctx, group, r)
	})
	if err == nil {
		state.Authority = authority
	}
	return err
}

func (v *Vault) readAndShareSecrets(ctx context.Context, group string) ([]*clusterpb.SecretRecord, error) {
	kvs, err := sysrecords.GroupSecrets(ctx, v.cfg.Cluster, group)
	if err != nil {
		return nil, err
	}
	secrets, err := sysrecords.DecodeAll[clusterpb.SecretRecord](kvs)
	nodes := v.cfg.Nodes()
	for i, s := range secrets {
		shared := proto.CloneOf(s)
		if share(shared.Value, kvs[i].Key, v.cfg.SealKey(), group, nodes) != nil || proto.Equal(shared, s) {
			continue
		}
		var txn sysrecords.Txn
		txn.IfModRevision(kvs[i].Key, kvs[i].ModRevision)
		txn.PutMessage(kvs[i].Key, shared)
		_, _ = txn.Commit(ctx, v.cfg.Cluster) // another reader may have been faster, and the next sync tries again
	}
	return secrets, err
}

// save writes the file of a group, unless it has that state already. The caller holds g.syncing.
func (v *Vault) save(g *localGroup, state *clusterpb.VaultState) error {
	if proto.Equal(state, g.saved) {
		return nil
	}
	raw, err := proto.Marshal(state)
	if err := errors.Join(err, platform.MkdirAll(v.cfg.Dir, 0o700)); err != nil {
		return err
	}
	if err := platform.WriteFile(v.path(g.Name), raw, 0o600); err != nil {
		return err
	}
	g.saved = state
	return nil
}

// deliver passes the credentials to the storage. If they are current, it then records that for a rotation.
func (v *Vault) deliver(
	ctx context.Context, g *localGroup, storage shard.Securable, state *clusterpb.VaultState, current bool,
) error {
	c, secrets := credentialsOf(state), v.Secrets(g.Name)
	c.Secrets = secrets
	if err := storage.SetCredentials(ctx, c); err != nil {
		return err
	}
	if current && isRotating(state.Authority) {
		_, err := v.updateAuthority(ctx, g.Name, func(r *clusterpb.GroupAuthorityRecord) error {
			return v.recordInstalled(ctx, g.Name, r, signer(state.Authority).Number)
		})
		if err != nil {
			return err
		}
	}
	if len(secrets) < len(state.Secrets) {
		return errNotShared
	}
	return nil
}
