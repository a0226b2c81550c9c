package sysrecords

import (
	"context"

	"go.etcd.io/etcd/api/v3/mvccpb"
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

// DeclarationsLockKey returns the key of the clusterpb.DeclarationsLock. It is absent while no apply runs.
func DeclarationsLockKey() []byte { return []byte(SecretPrefix + "apply") }
