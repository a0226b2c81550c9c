package postgres

// managedCopy has the parts that manage the copy of one shard. Each part knows only parts that are listed above it.
type managedCopy struct {
	local    *instance
	router   *router // nil without virtual IP addresses and a hook
	archive  *keeper
	watcher  *watcher
	follower *follower
	promoter *promoter
	replacer *replacer
}

// manage connects the parts of a copy, and starts its router.
func manage(in *instance) *managedCopy {
	k := newKeeper(in)
	w := newWatcher(in, k)
	return &managedCopy{
		local:    in,
		router:   startRouter(routingOf(in)),
		archive:  k,
		watcher:  w,
		follower: newFollower(in, k, w),
		promoter: newPromoter(in, k, w),
		replacer: newReplacer(in, k),
	}
}
