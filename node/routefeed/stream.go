package routefeed

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/internal/base"
)

// This file has the methods of feed that run in the goroutine of a stream.

var errTooSlow = status.Error(codes.ResourceExhausted,
	"route stream consumer too slow: resume with the latest cursor")

// catchUp returns when the table is no older than a client's cursor. If the table does not cover the cursor, catchUp
// waits until the table has all that the index had committed at the time of the call. That also ends the wait for a
// cursor whose revisions a recovery has discarded.
func (f *feed) catchUp(ctx context.Context, from cursor) error {
	if err := f.await(ctx, f.table.isLoaded); err != nil {
		return err
	}
	for {
		f.mu.Lock()
		isCovered, parts, present := f.table.position.covers(from), f.parts, cursor{source: f.table.position.source}
		f.mu.Unlock()
		if isCovered {
			return nil
		}
		for _, part := range parts {
			revision, err := read(ctx, func(ctx context.Context) (base.Revision, error) {
				return f.cfg.Router.Now(ctx, base.KeyspaceMeta, part.start, part.end)
			})
			if err != nil {
				return err
			}
			present.revisions = append(present.revisions, int64(revision))
		}
		err := f.await(ctx, func() bool {
			isCovered = f.table.position.covers(present)
			return isCovered || f.table.position.source != present.source
		})
		if err != nil || isCovered {
			return err
		}
	}
}

// await waits until a condition on the table's revisions holds. It calls the condition with f.mu held.
func (f *feed) await(ctx context.Context, condition func() bool) error {
	for {
		f.mu.Lock()
		holds, advanced := condition(), f.advanced
		f.mu.Unlock()
		if holds {
			return nil
		}
		if err := f.wait(ctx, advanced); err != nil {
			return err
		}
	}
}

// wait returns nil when a channel is closed, or an error if the stream or the feed has ended.
func (f *feed) wait(ctx context.Context, event <-chan struct{}) error {
	select {
	case <-event:
		return context.Cause(f.ctx)
	case <-f.ctx.Done():
		return context.Cause(f.ctx)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// stream sends updates, starting from a cursor, until it fails.
func (f *feed) stream(ctx context.Context, from cursor, send func(Message) error) error {
	sent := func() baseline { return f.table.baselineAt(from) }
	for {
		if err := f.pacer.wait(ctx); err != nil {
			return err
		}
		f.mu.Lock()
		u, changed := f.updates.acquire(sent()), f.changed
		f.mu.Unlock()
		if err := f.send(ctx, u, send); err != nil {
			return err
		}
		version := u.version
		sent = func() baseline { return f.table.baselineAfter(version) }
		if err := f.wait(ctx, changed); err != nil {
			return err
		}
	}
}

// send sends and releases an update. It retains only one message at a time, so that an eviction frees the others even
// while the client reads nothing.
func (f *feed) send(ctx context.Context, u *update, send func(Message) error) error {
	defer func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		u.senders--
	}()
	for i := range u.count {
		if i > 0 { // the stream has waited for the first message
			if err := f.pacer.wait(ctx); err != nil {
				return err
			}
		}
		var m Message
		f.mu.Lock()
		if u.messages != nil {
			m = u.messages[i]
		}
		f.mu.Unlock()
		if m == nil {
			return errTooSlow
		}
		f.pacer.charge(m)
		if err := send(m); err != nil {
			return err
		}
	}
	return nil
}
