package router

import "context"

type staleKey struct{}

// AllowStale returns a context in which Range and Descriptor need no quorum for Cairn's own keyspaces. Any replica
// answers, and it may lag behind. Nothing may be changed on the basis of such a read.
func AllowStale(ctx context.Context) context.Context { return context.WithValue(ctx, staleKey{}, true) }

// StaleAllowed reports whether ctx derives from AllowStale.
func StaleAllowed(ctx context.Context) bool { return ctx.Value(staleKey{}) != nil }
