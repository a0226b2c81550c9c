package sysrecords

import (
	"context"
	"encoding/binary"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

// Prefixes of configuration records: config/<name>, and config-version/<name>/<version>. The version is encoded in
// eight bytes.
const (
	documentPrefix = "config/"
	versionPrefix  = "config-version/"
)

// DocumentKey returns the key of a document. The value is a metapb.Document.
func DocumentKey(name string) []byte { return []byte(documentPrefix + name) }

// DocumentSpan returns the span of all documents.
func DocumentSpan() (start, end []byte) { return span(documentPrefix) }

// Documents returns all documents, sorted by name.
func Documents(ctx context.Context, r Reader) ([]*metapb.Document, error) {
	return readAll[metapb.Document](ctx, r, documentPrefix)
}

// DocumentVersionKey returns the key of a version of a document. The value is a metapb.DocumentVersion.
func DocumentVersionKey(name string, version uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte(versionPrefix+name+"/"), version)
}

// DocumentVersion returns a version of a document, or a *base.Refused if it is not stored. Version 0 is empty.
func DocumentVersion(ctx context.Context, r Reader, name string, version uint64) (*metapb.DocumentVersion, error) {
	v := &metapb.DocumentVersion{}
	if version == 0 {
		return v, nil
	}
	kv, err := Get(ctx, r, DocumentVersionKey(name, version))
	if err != nil {
		return nil, err
	}
	if kv.ModRevision == 0 {
		return nil, &base.Refused{
			For:     base.RefusedUnknown,
			Reason:  fmt.Sprintf("%s has no version v%d", name, version),
			Instead: "list its versions with cairn config history " + name,
		}
	}
	return v, Decode(kv, v)
}

// DocumentVersions returns the numbers of the stored versions of a document, in ascending order.
func DocumentVersions(ctx context.Context, r Reader, name string) (versions []uint64, err error) {
	start, end := span(versionPrefix + name + "/")
	resp, err := r.Range(ctx, base.KeyspaceSys, &pb.RangeRequest{Key: start, RangeEnd: end, KeysOnly: true})
	for _, kv := range resp.GetKvs() {
		versions = append(versions, binary.BigEndian.Uint64(kv.Key[len(kv.Key)-8:]))
	}
	return versions, err
}

// DeletedDocumentCounterKey returns the key of the last version of a deleted document. A new document with the same
// name continues from that number, because nodes tell versions apart by their numbers.
func DeletedDocumentCounterKey(name string) []byte { return []byte(deletedDocumentPrefix + name) }

const deletedDocumentPrefix = "counter/config/"

// ClusterVersionKey returns the key of the finalized version, which base.ClusterVersion decodes.
func ClusterVersionKey() []byte { return []byte("cluster/version") }

// RequireVersion returns a *base.Refused unless the cluster has reached a version gate. The version never decreases, so
// the result stays valid.
func RequireVersion(ctx context.Context, r Reader, gate base.Version) error {
	version, err := ClusterVersion(ctx, r)
	if err != nil {
		return err
	}
	return version.Require(gate)
}

// ClusterVersion returns the version at which the cluster was last finalized.
func ClusterVersion(ctx context.Context, r Reader) (base.Version, error) {
	kv, err := Get(ctx, r, ClusterVersionKey())
	if err != nil {
		return base.Version{}, err
	}
	return base.ClusterVersion(string(kv.Value)), nil
}
