package maintenance

import (
	"bytes"
	"context"
	"crypto/ecdh"
	"encoding/hex"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/security/pki"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Secrets and the keys of CAs are sealed for the nodes that need them, and the keys of those nodes are lost with their
// stores. So each complete snapshot has a new seal key. A node that can open a record seals it for that key, and a
// restore seals it for the first node of the new cluster. No step decrypts the value of a secret.

// sealedRecord is a decoded record whose kind has the fate sysrecords.Sealed.
type sealedRecord struct {
	proto.Message
	trust   *clusterpb.TrustRecord // nil unless the record has the CA of the cluster
	value   *clusterpb.Sealed      // of any other record; nil if its group was dropped
	context []byte                 // see pki.Encrypt
}

func decodeSealed(kv *mvccpb.KeyValue) (*sealedRecord, error) {
	switch {
	case bytes.Equal(kv.Key, sysrecords.TrustKey()):
		r := &clusterpb.TrustRecord{}
		if err := sysrecords.Decode(kv, r); err != nil || len(r.Authorities) == 0 {
			return &sealedRecord{Message: r}, err
		}
		return &sealedRecord{Message: r, trust: r, context: r.Authorities[len(r.Authorities)-1].Certificate}, nil
	case sysrecords.IsGroupSecretKey(kv.Key):
		r := &clusterpb.SecretRecord{}
		err := sysrecords.Decode(kv, r)
		return &sealedRecord{Message: r, value: r.Value, context: kv.Key}, err
	}
	r := &clusterpb.GroupAuthorityRecord{}
	err := sysrecords.Decode(kv, r)
	r.InstalledOn = nil // the nodes of a restored cluster have the same IDs as the lost ones
	return &sealedRecord{Message: r, value: r.Key, context: kv.Key}, err
}

// keyFor returns the record's key as it is sealed for a node, or nil.
func (r *sealedRecord) keyFor(n *metapb.NodeRecord) []byte {
	if r.trust != nil {
		return r.trust.SealedKeys[n.NodeId]
	}
	return r.value.GetKeys()[hex.EncodeToString(n.SealKey)]
}

// setOnlyKey replaces all sealed keys by one for the first node of a restored cluster, whose public key is sealKey.
func (r *sealedRecord) setOnlyKey(sealKey, sealed []byte) {
	if r.trust != nil {
		r.trust.SealedKeys = map[uint64][]byte{sysrecords.FounderID: sealed}
		r.trust.LacksFounderToken = true
		return
	}
	r.value.Keys = map[string][]byte{hex.EncodeToString(sealKey): sealed}
}

var errNotSealedForNode = errors.New("the record is not sealed for this node")

// reseal opens the key of a record with the private key of a node, and returns the record sealed for another key.
func reseal(kv *mvccpb.KeyValue, node uint64, from *ecdh.PrivateKey, to []byte) ([]byte, error) {
	r, err := decodeSealed(kv)
	if err != nil {
		return nil, err
	}
	if from == nil {
		return nil, errNotSealedForNode
	}
	sealed := r.keyFor(&metapb.NodeRecord{NodeId: node, SealKey: from.PublicKey().Bytes()})
	if sealed == nil {
		return nil, errNotSealedForNode
	}
	key, err := pki.Decrypt(from, r.context, sealed)
	if err != nil {
		return nil, fmt.Errorf("open the key of %q: %w", kv.Key, err)
	}
	sealed, err = pki.Encrypt(to, r.context, key)
	if err != nil {
		return nil, err
	}
	r.setOnlyKey(to, sealed)
	return proto.Marshal(r.Message)
}

// Reseal implements nodepb.ReplicasServer.
func (m *Maintenance) Reseal(ctx context.Context, req *kvpb.ResealRequest) (*kvpb.ResealResponse, error) {
	if kind, _ := sysrecords.KindOf(req.Key); kind.Fate != sysrecords.Sealed {
		return nil, errNotSealedForNode
	}
	kv, err := sysrecords.Get(ctx, &sysrecords.Snapshot{Reader: m.Router, Revision: req.Revision}, req.Key)
	if err != nil {
		return nil, err
	}
	m.cfg.Logger.Info("sealing a key for a snapshot", "record", string(req.Key))
	value, err := reseal(kv, m.cfg.Identity.NodeId, m.cfg.SealKey(), req.SealKey)
	return &kvpb.ResealResponse{Value: value}, err
}
