package eval

import "github.com/cairndb/cairn/kv/versioncache"

// LatestVersions caches the latest versions of a range's keys, and which keys each lease may be attached to
// (leaseScope). The cache includes the writes in the uncommitted batches of its Appliers, so it must be discarded if a
// batch is not committed. Otherwise it lives as long as the range's state machine. A nil cache is always empty.
type LatestVersions struct {
	keys   versioncache.Scope
	leases map[int64]leaseScope
}

// cachedVersion is the latest version of a key.
type cachedVersion = versioncache.Latest

// NewLatestVersions returns a cache that stores its keys in the given part of the node's shared version cache.
func NewLatestVersions(keys versioncache.Scope) *LatestVersions { return &LatestVersions{keys: keys} }

// Keys returns the part of the shared version cache that currently holds the keys.
func (h *LatestVersions) Keys() versioncache.Scope { return h.keys }

func (h *LatestVersions) get(prefix []byte) (cachedVersion, bool) {
	if h == nil {
		return cachedVersion{}, false
	}
	return h.keys.Get(prefix)
}

func (h *LatestVersions) put(prefix []byte, x cachedVersion) {
	if h != nil {
		h.keys.Put(prefix, x)
	}
}

// forgetKeys invalidates all cached versions. The cached lease scopes stay valid.
func (h *LatestVersions) forgetKeys() {
	if h != nil {
		h.keys = h.keys.NewSibling()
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
	case h.leases == nil || len(h.leases) >= maxCachedLeases:
		h.leases = make(map[int64]leaseScope)
	}
	h.leases[id] = x
}

func (h *LatestVersions) dropLease(id int64) {
	if h != nil {
		delete(h.leases, id)
	}
}
