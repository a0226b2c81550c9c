package sysrecords

import (
	"context"
	"encoding/binary"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
)

// realmPrefix is the prefix of the realms, each of which holds the users and roles of a keyspace: ~realm/<keyspace id>.
const realmPrefix = SecretPrefix + "realm/"

// extensionsPrefix is the prefix of the records ~logins/<node id>. Using a login token extends its lifetime, and each
// node stores these extensions in its record so that the other nodes learn of them.
const extensionsPrefix = SecretPrefix + "logins/"

// RealmKey returns the key of a keyspace's clusterpb.Realm. Keyspace 0 stands for the cluster.
func RealmKey(ks base.KeyspaceID) []byte {
	return binary.BigEndian.AppendUint64([]byte(realmPrefix), uint64(ks))
}

// RealmsChangedKey returns the key that every change of a realm writes, so that one read detects a change to any realm.
// The key has no value.
func RealmsChangedKey() []byte { return []byte(SecretPrefix + "realms-changed") }

// Realms returns all realms, sorted by keyspace, and the revision at which they were read.
func Realms(ctx context.Context, r Reader) ([]*clusterpb.Realm, int64, error) {
	start, end := span(realmPrefix)
	resp, err := r.Range(ctx, base.KeyspaceSys, &pb.RangeRequest{Key: start, RangeEnd: end})
	if err != nil {
		return nil, 0, err
	}
	realms, err := DecodeAll[clusterpb.Realm](resp.Kvs)
	return realms, resp.Header.GetRevision(), err
}

// TokenExtensionsKey returns the key of a node's clusterpb.TokenExtensions.
func TokenExtensionsKey(node base.NodeID) []byte {
	return binary.BigEndian.AppendUint64([]byte(extensionsPrefix), uint64(node))
}

// TokenExtensionsSpan returns the span of the token extensions of all nodes.
func TokenExtensionsSpan() (start, end []byte) { return span(extensionsPrefix) }
