package policy

import (
	"errors"
	"fmt"

	"github.com/cairndb/cairn/api/metapb"
)

// This file has the keys of release 0.3 that can no longer be set. Their stored values keep their effect, so that an
// upgrade changes nothing, and so that the nodes of a mixed cluster agree.

// KeysOf returns Keys, followed by the retired keys that still have a value in a stored record.
func KeysOf(stored *metapb.PolicyRecord) []Key {
	keys := Keys()
	if k := failedAfterOwnKey(); k.Get(stored) != unset {
		keys = append(keys, k)
	}
	return keys
}

// setRetired handles an assignment if its key is retired. The only valid one resets a stored value.
func setRetired(p *metapb.PolicyRecord, name, value string) (retired bool, err error) {
	switch own := failedAfterOwnKey(); {
	case name == "failed_after":
		return true, errors.New("failed_after was renamed in version 0.4: use replace_after")
	case name != own.Name:
		return false, nil
	case value == unset:
		return true, own.Set(p, value)
	}
	return true, fmt.Errorf("%s was removed in version 0.4: Cairn's own keyspaces wait for replace_after, "+
		"but at most 30s; %[1]s=default deletes a stored value", name)
}

func failedAfterOwnKey() Key {
	return durationKey("failed_after_own", "replace_after for Cairn's own keyspaces; it can only be reset to default",
		func(p *metapb.PolicyRecord) *uint64 { return &ensureCluster(p).FailedAfterOwnMillis })
}
