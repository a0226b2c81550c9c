package vault

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/ecdh"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"slices"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/meta/liveness"
	"github.com/cairndb/cairn/node/security/pki"
)

// A value is encrypted once, under a random key, and that key once for each reader. Readers are listed by their seal
// keys, because a cluster that is restored from a snapshot gives the same IDs to other nodes. The key of the value's
// record is the context of both encryptions, so that one secret cannot be passed off as another.

var errNotShared = errors.New("no other node has shared it with this node yet")

// readersOf returns the members that run an agent of a group, and have a seal key.
func readersOf(nodes []*metapb.NodeRecord, group string) (readers []*metapb.NodeRecord) {
	for _, n := range nodes {
		hasAgent := slices.ContainsFunc(n.Agents, func(a *metapb.StorageAgent) bool { return a.Group == group })
		if hasAgent && len(n.SealKey) > 0 && !liveness.IsFinal(n.State) {
			readers = append(readers, n)
		}
	}
	return readers
}

// holdersOf returns the members that can decrypt a value.
func holdersOf(s *clusterpb.Sealed, nodes []*metapb.NodeRecord) (holders []uint64) {
	for _, n := range nodes {
		if s.GetKeys()[hex.EncodeToString(n.SealKey)] != nil && !liveness.IsFinal(n.State) {
			holders = append(holders, n.NodeId)
		}
	}
	return holders
}

// seal encrypts a value for some readers.
func seal(value, context []byte, readers []*metapb.NodeRecord) (*clusterpb.Sealed, error) {
	key := make([]byte, 32)
	_, _ = rand.Read(key) // it never fails
	gcm, err := newGCM(key)
	if err != nil {
		return nil, err
	}
	s := &clusterpb.Sealed{Ciphertext: gcm.Seal(nil, nil, value, context), Keys: map[string][]byte{}}
	return s, addReaders(s, key, context, readers)
}

func addReaders(s *clusterpb.Sealed, key, context []byte, readers []*metapb.NodeRecord) (err error) {
	for _, n := range readers {
		if id := hex.EncodeToString(n.SealKey); s.Keys[id] == nil && err == nil {
			s.Keys[id], err = pki.Encrypt(n.SealKey, context, key)
		}
	}
	return err
}

// open decrypts a value. It returns errNotShared unless this node is a reader.
func open(s *clusterpb.Sealed, context []byte, own *ecdh.PrivateKey) ([]byte, error) {
	key, err := openKey(s, context, own)
	if err != nil {
		return nil, err
	}
	gcm, err := newGCM(key)
	if err != nil {
		return nil, err
	}
	return gcm.Open(nil, nil, s.Ciphertext, context)
}

func openKey(s *clusterpb.Sealed, context []byte, own *ecdh.PrivateKey) ([]byte, error) {
	sealed := s.GetKeys()[hex.EncodeToString(own.PublicKey().Bytes())]
	if sealed == nil {
		return nil, errNotShared
	}
	return pki.Decrypt(own, context, sealed)
}

// share adds the missing readers of a group to a value, and removes the nodes that have left the cluster. A node never
// returns, so outdated records remove no reader by mistake. It returns errNotShared unless this node is a reader.
func share(s *clusterpb.Sealed, context []byte, own *ecdh.PrivateKey, group string, nodes []*metapb.NodeRecord) error {
	key, err := openKey(s, context, own)
	if err != nil {
		return err
	}
	for _, n := range nodes {
		if liveness.IsFinal(n.State) {
			delete(s.Keys, hex.EncodeToString(n.SealKey))
		}
	}
	return addReaders(s, key, context, readersOf(nodes, group))
}

func newGCM(key []byte) (cipher.AEAD, error) {
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}
