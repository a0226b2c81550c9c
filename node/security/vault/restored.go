package vault

import (
	"context"
	"encoding/hex"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
)

// A restore seals all records for the first node of the new cluster, which need not be a reader of their groups. That
// node passes each record on when its group has a reader, and gives up its access.

// passOnRestored runs until this node holds no record of a group for which it has no storage.
func (v *Vault) passOnRestored() {
	for {
		ctx, cancel := context.WithTimeout(v.ctx, base.RequestTimeout)
		done, err := v.passOnAll(ctx)
		cancel()
		if done && err == nil {
			return
		}
		select {
		case <-v.ctx.Done():
			return
		case <-time.After(syncInterval):
		}
	}
}

func (v *Vault) passOnAll(ctx context.Context) (done bool, _ error) {
	all, err := sysrecords.GroupCredentials(ctx, v.cfg.Cluster)
	if err != nil {
		return false, err
	}
	done = true
	for _, kv := range all {
		passed, err := v.passOn(ctx, kv)
		if err != nil {
			return false, err
		}
		done = done && passed
	}
	return done, nil
}

// passOn gives a record to the readers of its group. It reports false if it has to be called again.
func (v *Vault) passOn(ctx context.Context, kv *mvccpb.KeyValue) (done bool, err error) {
	var record proto.Message
	var value *clusterpb.Sealed
	if sysrecords.IsGroupSecretKey(kv.Key) {
		secret := &clusterpb.SecretRecord{}
		err = sysrecords.Decode(kv, secret)
		record, value = secret, secret.Value
	} else {
		authority := &clusterpb.GroupAuthorityRecord{}
		err = sysrecords.Decode(kv, authority)
		record, value = authority, authority.Key
	}
	group, nodes := sysrecords.GroupOfCredential(kv.Key), v.cfg.Nodes()
	own := hex.EncodeToString(v.cfg.SealKey().PublicKey().Bytes())
	if err != nil || v.groups[group] != nil || value.GetKeys()[own] == nil {
		return true, err
	}
	if len(readersOf(nodes, group)) == 0 {
		return false, nil
	}
	if err := share(value, kv.Key, v.cfg.SealKey(), group, nodes); err != nil {
		return false, err
	}
	delete(value.Keys, own)
	var txn sysrecords.Txn
	txn.IfModRevision(kv.Key, kv.ModRevision)
	txn.PutMessage(kv.Key, record)
	return txn.Commit(ctx, v.cfg.Cluster)
}
