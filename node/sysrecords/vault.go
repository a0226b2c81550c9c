package sysrecords

import (
	"context"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/clusterpb"
)

// Prefixes of the records of package vault: ~secret/<group>/<name> and ~group-ca/<group>. Clients cannot read them.
const (
	groupSecretPrefix    = SecretPrefix + "secret/"
	groupAuthorityPrefix = SecretPrefix + "group-ca/"
)

// GroupSecretKey returns the key of a clusterpb.SecretRecord.
func GroupSecretKey(group, name string) []byte { return []byte(groupSecretPrefix + group + "/" + name) }

// GroupSecrets returns the records of a group's secrets, or of all groups if the name is empty.
func GroupSecrets(ctx context.Context, r Reader, group string) ([]*mvccpb.KeyValue, error) {
	prefix := groupSecretPrefix
	if group != "" {
		prefix += group + "/"
	}
	start, end := span(prefix)
	return List(ctx, r, start, end)
}

// GroupAuthorityKey returns the key of a clusterpb.GroupAuthorityRecord.
func GroupAuthorityKey(group string) []byte { return []byte(groupAuthorityPrefix + group) }

// GroupCredentials returns the records of the secrets and the CAs of all groups.
func GroupCredentials(ctx context.Context, r Reader) ([]*mvccpb.KeyValue, error) {
	secrets, err := GroupSecrets(ctx, r, "" /* group */)
	if err != nil {
		return nil, err
	}
	start, end := span(groupAuthorityPrefix)
	authorities, err := List(ctx, r, start, end)
	return append(secrets, authorities...), err
}

// GroupOfCredential returns the group in a GroupSecretKey or a GroupAuthorityKey.
func GroupOfCredential(key []byte) string {
	_, rest, _ := strings.Cut(string(key), "/")
	group, _, _ := strings.Cut(rest, "/")
	return group
}

// RetireGroupCredentials makes t delete the secrets and the CA of a group. The CA leaves a record without authorities,
// which distrusts all numbers so far. Without that record, a node would take the CA for lost, and write its copy back.
func RetireGroupCredentials(ctx context.Context, r Reader, group string, t *Txn) error {
	kv, err := Get(ctx, r, GroupAuthorityKey(group))
	if err != nil {
		return err
	}
	record := &clusterpb.GroupAuthorityRecord{}
	if err := Decode(kv, record); err != nil {
		return err
	}
	if n := len(record.Authorities); n > 0 {
		t.PutMessage(kv.Key, &clusterpb.GroupAuthorityRecord{OldestTrusted: record.Authorities[n-1].Number + 1})
	}
	t.DeleteSpan(span(groupSecretPrefix + group + "/"))
	return nil
}

// DeclarationsLockKey returns the key of the clusterpb.DeclarationsLock. It is absent while no apply runs.
func DeclarationsLockKey() []byte { return []byte(SecretPrefix + "apply") }
