package sysrecords

import (
	"slices"
	"strings"
)

// Fate is what a complete snapshot does with a kind of record.
type Fate int

const (
	// Held records are restored with the same value.
	Held Fate = iota + 1
	// Counted records are counters. A restore skips the numbers that the lost cluster may have used since.
	Counted
	// Sealed records have a key that only some nodes can open. A snapshot seals that key again.
	Sealed
	// Omitted records are not in a snapshot.
	Omitted
)

// Kind is a kind of record in `sys`.
type Kind struct {
	Name   string // a plural, for operators
	Fate   Fate
	Reason string // why the kind is omitted

	key string // of the only record; if it ends with a slash, the prefix of all records
}

// Kinds returns all kinds of records. Txn.Put accepts no other, so a new kind needs a decision about its backup.
func Kinds() []Kind {
	const ofNodes = "the restored cluster has new nodes"
	return []Kind{
		{key: keyspacePrefix, Name: "keyspaces and shard groups", Fate: Held},
		{key: policyPrefix, Name: "policies", Fate: Held},
		{key: documentPrefix, Name: "documents", Fate: Held},
		{key: versionPrefix, Name: "versions of documents", Fate: Held},
		{key: deletedDocumentPrefix, Name: "numbers of deleted documents", Fate: Held},
		{key: realmPrefix, Name: "sets of users and roles", Fate: Held},
		{key: string(RealmsChangedKey()), Name: "marks of changed users", Fate: Held},
		{key: certificatePrefix, Name: "client certificates", Fate: Held},
		{key: drillPrefix, Name: "results of drills", Fate: Held},

		{key: string(KeyspaceCounterKey()), Name: "counters of keyspaces", Fate: Counted},
		{key: string(RangeCounterKey()), Name: "counters of ranges", Fate: Counted},
		{key: shardCounterPrefix, Name: "counters of shards", Fate: Counted},
		{key: string(OperationCounterKey()), Name: "counters of operations", Fate: Counted},

		{key: string(TrustKey()), Name: "CAs of the cluster", Fate: Sealed},
		{key: groupAuthorityPrefix, Name: "CAs of groups", Fate: Sealed},
		{key: groupSecretPrefix, Name: "secrets", Fate: Sealed},

		{key: nodePrefix, Name: "nodes", Fate: Omitted, Reason: ofNodes},
		{key: string(NodeCounterKey()), Name: "counters of nodes", Fate: Omitted, Reason: ofNodes},
		{key: alarmPrefix, Name: "alarms", Fate: Omitted, Reason: ofNodes},
		{key: operationPrefix, Name: "operations", Fate: Omitted, Reason: "they act on the lost nodes"},
		{key: tokenPrefix, Name: "join tokens", Fate: Omitted, Reason: "the lost nodes know them"},
		{key: extensionsPrefix, Name: "extensions of logins", Fate: Omitted, Reason: "clients log in again"},
		{key: tombstonePrefix, Name: "dropped keyspaces", Fate: Omitted, Reason: "no replica of them is left"},
		{key: string(DeclarationsLockKey()), Name: "locks of cairn apply", Fate: Omitted, Reason: "no apply runs"},
		{key: string(ClusterVersionKey()), Name: "versions", Fate: Omitted, Reason: "the first node sets it"},
		{key: string(RestoredKey()), Name: "marks of restores", Fate: Omitted, Reason: "each restore writes one"},
	}
}

// KindOf returns the kind of a record. It reports false if this version does not know the kind.
func KindOf(key []byte) (Kind, bool) {
	i := slices.IndexFunc(kinds, func(k Kind) bool {
		return string(key) == k.key || strings.HasSuffix(k.key, "/") && strings.HasPrefix(string(key), k.key)
	})
	if i < 0 {
		return Kind{}, false
	}
	return kinds[i], true
}

var kinds = Kinds()

// RestoredKey returns the key that exists if the cluster was restored from a snapshot. It has no value.
func RestoredKey() []byte { return []byte("cluster/restored") }

// IsKeyspaceKey reports whether a key is a KeyspaceKey.
func IsKeyspaceKey(key []byte) bool { return strings.HasPrefix(string(key), keyspacePrefix) }

// IsGroupSecretKey reports whether a key is a GroupSecretKey.
func IsGroupSecretKey(key []byte) bool { return strings.HasPrefix(string(key), groupSecretPrefix) }
