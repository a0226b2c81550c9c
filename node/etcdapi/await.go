package etcdapi

import (
	"context"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/meta/watchhub"
)

// localSink buffers the output of a watch that is consumed in this process. The node limits its size: it pauses once
// watchhub.WatchStreamBytes have not been acknowledged with watch.Stream.Sent.
type localSink struct {
	ready chan struct{} // capacity 1: signals new output or the end

	mu   sync.Mutex
	outs []watchhub.Out
	err  error
}

// Outs implements watch.Sink.
func (a *localSink) Outs(outs []watchhub.Out) {
	a.mu.Lock()
	a.outs = append(a.outs, outs...)
	a.mu.Unlock()
	a.signal()
}

// End implements watch.Sink.
func (a *localSink) End(err error) {
	a.mu.Lock()
	a.err = err
	a.mu.Unlock()
	a.signal()
}

func (a *localSink) signal() {
	select {
	case a.ready <- struct{}{}:
	default:
	}
}

func (a *localSink) take() ([]watchhub.Out, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	outs := a.outs
	a.outs = nil
	return outs, a.err
}

// watchUntil runs a watch, and passes its events to onEvents until that returns false or ctx ends. It returns
// rpctypes.ErrGRPCCompacted if requested events were compacted.
func (a *API) watchUntil(
	ctx context.Context, spec watchhub.Spec, onEvents func(*watchhub.Out) (more bool, err error),
) error {
	sink := &localSink{ready: make(chan struct{}, 1)}
	stream, err := a.node.Parts().Watches.Open(sink)
	if err != nil {
		return err
	}
	defer stream.Close()
	stream.Create(0 /* any watch ID */, spec)
	for {
		select {
		case <-sink.ready:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		outs, ended := sink.take()
		for i := range outs {
			o := &outs[i]
			stream.Sent(o.Bytes)
			more, err := true, cancelError(o)
			if o.Kind == watchhub.Events {
				more, err = onEvents(o)
			}
			if err != nil || !more {
				return err
			}
		}
		if ended != nil {
			return ended
		}
	}
}

// cancelError returns the reason why a watch was cancelled, or nil if o is no cancellation.
func cancelError(o *watchhub.Out) error {
	switch {
	case o.Kind != watchhub.Canceled:
		return nil
	case o.Compacted > 0:
		return rpctypes.ErrGRPCCompacted
	}
	return status.Error(codes.Unavailable, "watch canceled: "+o.Reason)
}

// keySpec returns the spec of a watch on a single key.
func keySpec(ks base.KeyspaceID, key []byte, from int64) watchhub.Spec {
	return watchhub.Spec{Keyspace: ks, Start: key, End: append(key[:len(key):len(key)], 0), From: base.Revision(from)}
}
