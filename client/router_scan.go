package client

import (
	"context"
	"fmt"
	"iter"

	"github.com/cairndb/cairn/shard"
)

// PageReader makes one attempt to read the first items of the span rest from a copy. Its errors have the same meaning
// as for [Router.Do]. The copy must refuse the request unless it leads the shard that contains rest.Start.
//
// The items are all those in [rest.Start, next). So next is the end of the copy's span, or an earlier key if the page
// is full. It is empty if the copy has read to the end of all keys. Take next from the copy, and not from the map,
// which may be outdated.
type PageReader[T any] func(ctx context.Context, to Target, rest shard.Span) (items []T, next string, err error)

// ScanShards yields the items of a span of routing keys from all shards that own a part of it. Each page continues at
// the key where the previous one has ended. So the scan yields each item that exists throughout exactly once, in the
// order of the routing keys, even if shards split, merge or fail over meanwhile. It is not a snapshot: the pages are
// read at different times.
//
// In a modulo group, ScanShards reads the whole span from one shard after another. An error ends the scan.
func ScanShards[T any](ctx context.Context, r *Router, span shard.Span, read PageReader[T]) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		if r.routes.Partition() != shard.Modulo {
			scanPages(ctx, r, nil, span, read, yield)
			return
		}
		for id := range shard.ID(r.routes.Len()) {
			if !scanPages(ctx, r, &id, span, read, yield) {
				return
			}
		}
	}
}

// scanPages yields the items of a span, from one shard if id is set. It reports whether it has reached the end.
func scanPages[T any](
	ctx context.Context, r *Router, id *shard.ID, rest shard.Span, read PageReader[T], yield func(T, error) bool,
) bool {
	for rest.End == "" || rest.Start < rest.End {
		var items []T
		var next string
		req := Request{Key: rest.Start, IsRoutingKey: true, Shard: id, Idempotent: true}
		err := r.Do(ctx, req, func(ctx context.Context, to Target) (err error) {
			items, next, err = read(ctx, to, rest)
			return err
		})
		if err == nil && next != "" && next <= rest.Start {
			err = fmt.Errorf("the scan does not advance: the page that starts at %q ends at %q", rest.Start, next)
		}
		if err != nil {
			yield(*new(T), err)
			return false
		}
		for _, item := range items {
			if !yield(item, nil) {
				return false
			}
		}
		rest.Start = next
		if next == "" {
			break
		}
	}
	return true
}
