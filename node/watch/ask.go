package watch

import (
	"context"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/watchhub"
)

// startRequest executes a request of the hub in a new goroutine. The hub limits the number of pending requests.
func (w *Watches) startRequest(a *watchhub.Request) {
	assert.Debug(w.pending[a.ID] == nil, "two pending requests of the hub have the same ID")
	ctx, cancel := context.WithCancel(w.ctx)
	w.pending[a.ID] = cancel
	w.wg.Go(func() {
		defer cancel()
		answer := w.execute(ctx, a)
		w.mailbox.do(func(h *watchhub.Hub) {
			w.cancelRequest(a.ID)
			h.OnResponse(a.ID, answer)
		})
	})
}

// cancelRequest cancels a request that was answered, or whose answer is no longer needed.
func (w *Watches) cancelRequest(id uint64) {
	if cancel := w.pending[id]; cancel != nil {
		cancel()
		delete(w.pending, id)
	}
}

func (w *Watches) execute(ctx context.Context, a *watchhub.Request) (out watchhub.Response) {
	switch a.Kind {
	case watchhub.Pull:
		w.counts.pulls.Add(1)
		out.Page, out.Err = w.pull(ctx, a)
	case watchhub.Close:
		w.counts.closes.Add(uint64(len(a.Idle)))
		out.Err = w.cfg.Ranges.CloseRevisions(ctx, a.Keyspace, a.Idle)
	case watchhub.Now:
		out.Revision, out.Err = w.cfg.Ranges.Now(ctx, a.Keyspace, a.Start, a.End)
	}
	if out.Err != nil && ctx.Err() == nil {
		w.counts.failed.Add(1)
		w.cfg.Logger.Debug("watch request failed; trying again",
			"kind", a.Kind, "keyspace", a.Keyspace, "start", string(a.Start), "error", out.Err)
	}
	return out
}

// pull reads a page of changes, or waits for some.
func (w *Watches) pull(ctx context.Context, a *watchhub.Request) (*watchhub.Page, error) {
	req := &kvpb.ChangesRequest{
		KeyspaceId: uint64(a.Keyspace),
		Start:      a.Start,
		End:        a.End,
		From:       int64(a.From),
		PrevKv:     a.Prev,
		Known:      int64(a.WakeAbove),
		Mark:       int64(a.WakeAtCompaction),
		Cut:        a.AllowPartial,
		FromSub:    a.Rest.Sub,
		FromKey:    []byte(a.Rest.Key),
	}
	if a.Wait {
		req.WaitMicros = uint64(watchhub.WatchPollTime.Microseconds())
	}
	resp, err := w.cfg.Ranges.Changes(ctx, req)
	if err != nil {
		return nil, err
	}
	return watchhub.DecodePage(resp)
}
