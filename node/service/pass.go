package service

import (
	"context"

	"github.com/cairndb/cairn/internal/caller"
	"github.com/cairndb/cairn/node/security/authz"
)

type passKey struct{}

// WithPass returns the context of an admitted call.
func WithPass(ctx context.Context, pass *authz.Pass) context.Context {
	return context.WithValue(caller.NewContext(ctx, pass.Caller), passKey{}, pass)
}

// PassOf returns the pass of a call, or nil before it is admitted.
func PassOf(ctx context.Context) *authz.Pass {
	pass, _ := ctx.Value(passKey{}).(*authz.Pass)
	return pass
}
