package shard

// RouteFollower is an optional interface of a Storage that redirects its clients, and so must know where all shards of
// its group are. Agents offer it as the feature "routes", because they have no login at the cluster. A database that
// embeds its node uses client.ShardMap instead. Both follow the same stream.
//
// Each call carries the whole map, so the interface suits Modulo groups of up to some thousands of shards.
type RouteFollower interface {
	// RoutesWanted returns a channel that the storage closes when it needs the routes. Until then, the node does not
	// follow them.
	RoutesWanted() <-chan struct{}
	// SetRoutes replaces the routes, and must not block. Cairn calls it after each change, and about once a second. The
	// calls stop while the node is down, and while the group does not exist. So treat routes as stale after a few
	// seconds without a call.
	SetRoutes(Routes)
}

// Routes is the map of a group. It is a hint: a leader that it names may have failed or handed over. A Copy with a
// higher epoch is more recent than the route of its shard.
type Routes struct {
	GroupID uint64 // as in Copy
	Shards  int    // the number of the group's shards
	// Routes is ordered by ID. It lacks the shards that are still being created.
	Routes []Route
	// Stale reports that the node has lost contact with the cluster, and may be missing changes.
	Stale bool
}

// Route is the location of one shard.
type Route struct {
	ID     ID
	Epoch  Epoch  // of the latest leader
	Leader uint64 // Member.Replica of the latest leader, or 0 if none is known
	Copies []RouteCopy
}

// RouteCopy is a copy in a Route. Its Joining and Leaving are never set.
type RouteCopy struct {
	Member
	// Healthy reports that the copy has its data, and is neither down nor blocked. The cluster needs a few seconds to
	// notice a failure.
	Healthy bool
}
