package router

import (
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// Compactions tells whether the compactions of a store keep up with its writes. engine.Pebble implements it.
type Compactions interface {
	// NearsStall reports whether the store is about to block all writes. It may be slow.
	NearsStall() bool
	// LevelsChanged returns a channel that is signaled when the result of NearsStall may have changed.
	LevelsChanged() <-chan struct{}
}

// lags knows which nodes have a store that is about to block all writes, and holds back the clients' writes that would
// make it do so (docs/design/storage.md). It is safe for concurrent use.
type lags struct {
	router *Router
	exist  atomic.Bool // nodes is not empty

	mu    sync.Mutex
	nodes map[base.NodeID]lag
}

// lag is the time from the first to the latest report that the store of a node lags.
type lag struct{ began, reportedAt base.Instant }

// follow reports the state of this node's store to the nodes with which it shares ranges, until the router stops. It
// sleeps while the store keeps up and its levels do not change.
func (l *lags) follow() {
	r := l.router
	for lagged := false; ; {
		lagging := r.cfg.Compactions.NearsStall()
		if lagging && !lagged {
			r.cfg.Logger.Warn("the store's compactions lag; puts may have to wait")
		}
		if lagging || lagged {
			l.report(lagging)
		}
		lagged = lagging
		var repeat <-chan time.Time
		if lagging {
			repeat = time.After(lagReportInterval)
		}
		select {
		case <-r.cfg.Compactions.LevelsChanged():
		case <-repeat:
		case <-r.ctx.Done():
			return
		}
	}
}

func (l *lags) report(lagging bool) {
	r := l.router
	l.record(r.cfg.Node, lagging)
	body, err := proto.Marshal(wrapperspb.Bool(lagging))
	assert.Debug(err == nil, "cannot encode the report of a lag")
	for _, peer := range r.store.Supports() {
		r.stream(peer.Node).post(noRange, kvpb.RequestKind_REQUEST_KIND_STORE_LAGS, body)
	}
}

func (l *lags) serveReport(from base.NodeID, body []byte) (proto.Message, error) {
	lagging := &wrapperspb.BoolValue{}
	if err := proto.Unmarshal(body, lagging); err != nil {
		return nil, decodeError(err)
	}
	l.record(from, lagging.Value)
	return &emptypb.Empty{}, nil
}

func (l *lags) record(node base.NodeID, lagging bool) {
	now := l.router.store.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	switch known, ok := l.nodes[node]; {
	case !lagging:
		delete(l.nodes, node)
	case ok:
		l.nodes[node] = lag{began: known.began, reportedAt: now}
	default:
		l.nodes[node] = lag{began: now, reportedAt: now}
	}
	l.exist.Store(len(l.nodes) > 0)
}

// admit returns a *base.Throttled if an encoded command must not be proposed to a local replica at the moment.
func (l *lags) admit(id base.RangeID, command []byte) error {
	if !l.exist.Load() || !l.holdsBack(id) || !addsData(command) {
		return nil
	}
	return &base.Throttled{What: "writes while compactions lag", RetryAfter: lagRetry, Lasting: true}
}

// holdsBack reports whether this node leads a range of clients' keys, and either its own store has started to lag, or
// the range's quorum needs a store that lags.
func (l *lags) holdsBack(id base.RangeID) bool {
	r := l.router
	state, _ := r.store.State(id)
	now := r.store.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	maps.DeleteFunc(l.nodes, func(_ base.NodeID, n lag) bool { return now.Sub(n.reportedAt) > lagLifetime })
	l.exist.Store(len(l.nodes) > 0)
	if state.LeaderNode != r.cfg.Node || !hasClientKeys(state.Descriptor) {
		return false
	}
	if own, ok := l.nodes[r.cfg.Node]; ok && now.Sub(own.began) < leaderLagMax {
		return true
	}
	return quorumNeeds(state.Descriptor, func(node base.NodeID) (lagging, down bool) {
		_, lagging = l.nodes[node]
		return lagging, r.shortages.isDown(node, now)
	})
}
