package eval

import "github.com/cairndb/cairn/kv/versioncache"

// LatestVersions caches the latest versions of a range's keys, and the scopes of its leases. It reflects the engine's
// state including the batches of its Appliers. It therefore lives as long as the state machine of the range, and must
// be discarded if a batch is not committed.
type LatestVersions struct {
	keys   versioncache.Scope
	leases map[int64]leaseScope
}

// head is the latest version of a key.
type head = versioncache.Latest

// NewLatestVersions returns a cache without leases that keeps its keys in a scope.
func NewLatestVersions(keys versioncache.Scope) *LatestVersions { return &LatestVersions{keys: keys} }

// Keys returns the current scope of the keys.
func (h *LatestVersions) Keys() versioncache.Scope { return h.keys }

func (h *LatestVersions) get(prefix []byte) (head, bool) {
	if h == nil {
		return head{}, false
	}
	return h.keys.Get(prefix)
}

func (h *LatestVersions) put(prefix []byte, x head) {
	if h != nil {
		h.keys.Put(prefix, x)
	}
}

// forgetKeys removes all keys, but not the leases.
func (h *LatestVersions) forgetKeys() {
	if h != nil {
		h.keys = h.keys.Renewed()
	}
}

// drop removes a key, so that the next use looks it up in the engine.
func (h *LatestVersions) drop(prefix []byte) {
	if h != nil {
		h.keys.Drop(prefix)
	}
}

func (h *LatestVersions) lease(id int64) (leaseScope, bool) {
	if h == nil {
		return leaseScope{}, false
	}
	x, ok := h.leases[id]
	return x, ok
}

func (h *LatestVersions) putLease(id int64, x leaseScope) {
	switch {
	case h == nil:
		return
	case h.leases == nil || len(h.leases) >= cachedLeases:
		h.leases = make(map[int64]leaseScope)
	}
	h.leases[id] = x
}

func (h *LatestVersions) dropLease(id int64) {
	if h != nil {
		delete(h.leases, id)
	}
}
