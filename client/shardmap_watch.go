package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/shard"
)

// routeFollower updates a ShardMap from the stream of routes (api/clusterpb/routes.proto). It resumes on another node
// when its node misses a heartbeat, or reports that it has lost contact. Both take less time than the failover of that
// node's shards.
//
// Only the follower's goroutine replaces the map's table or changes its group and cursor, so it reads these without the
// lock.
type routeFollower struct {
	m *ShardMap
	// report is called with nil after each update, and with the error of each stream.
	report func(error)

	lastAddr string
	failures int      // consecutive streams that have ended within their first two updates
	silent   []string // the address of each stream that has timed out since the last update
}

var (
	errSilent           = &Unavailable{Cause: errors.New("the node has sent no heartbeat")}
	errStale            = &Unavailable{Cause: errors.New("the node has lost contact with the cluster")}
	errUnknownPartition = errors.New("this client does not know the group's kind of partition: upgrade it")
)

// run follows the stream until ctx ends, or the client is closed. Between two streams, the map serves the routes that
// it has.
func (f *routeFollower) run(ctx context.Context) {
	for ctx.Err() == nil {
		err := f.followStream(ctx)
		f.m.inContact.Store(false)
		if errors.Is(err, ErrNoShardGroup) {
			f.m.dropGroup()
		}
		f.report(err)
		if errors.Is(err, ErrClosed) {
			return
		}
		f.failures++
		if err != errSilent { // which has waited already
			pause(ctx, base.ReconnectBackoff.After(f.failures-immediateStreams))
		}
	}
}

// followStream applies the updates of one stream, and returns why the stream has ended.
func (f *routeFollower) followStream(ctx context.Context) error {
	n, err := f.pickConn(ctx)
	if err != nil {
		return err
	}
	defer f.m.client.conns.release(n)
	f.lastAddr = n.addr
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stopTimer := func() bool { return false }
	defer func() { stopTimer() }()
	extend := func() {
		stopTimer()
		stopTimer = afterFunc(f.patience(), func() { cancel(errSilent) })
	}
	extend()
	stream, err := clusterpb.NewClusterClient(n.grpcConn).WatchRoutes(
		metadata.AppendToOutgoingContext(ctx, base.RouteHeader, location{}.hint()),
		&clusterpb.WatchRoutesRequest{Group: f.m.group, Cursor: f.m.table.cursor})
	if err == nil {
		err = f.receive(stream.Recv, extend)
	}
	if context.Cause(ctx) == errSilent {
		f.silent = append(f.silent, n.addr)
		return errSilent
	}
	return streamError(err)
}

// patience returns how long a node may be silent. It grows while no update arrives, so that a slow link or a slow load
// of a large map can finish.
func (f *routeFollower) patience() time.Duration {
	return base.Backoff{Min: routeSilence, Max: maxRouteSilence}.After(max(1, len(f.silent)))
}

// receive applies updates until the stream fails. It calls extend whenever the node has shown progress.
func (f *routeFollower) receive(recv func() (*clusterpb.WatchRoutesResponse, error), extend func()) error {
	for updates := 0; ; updates++ {
		stale, err := f.receiveUpdate(recv, extend)
		if err != nil {
			return err
		}
		f.silent = nil
		f.m.inContact.Store(!stale)
		f.report(nil)
		// If several nodes in a row are stale, the index may have no quorum. The follower then stays for as long as it
		// would wait for a silent node, so that it sees the return of the quorum at once.
		switch {
		case stale && f.failures < immediateStreams:
			return errStale
		case !stale && updates > 0:
			f.failures = 0
		}
		if !stale {
			extend()
		}
	}
}

// receiveUpdate receives the responses of one update, and applies them together.
func (f *routeFollower) receiveUpdate(
	recv func() (*clusterpb.WatchRoutesResponse, error), extend func(),
) (stale bool, _ error) {
	var whole *shardTable
	var changes []*clusterpb.WatchRoutesResponse
	for {
		resp, err := recv()
		if err == nil && resp.Group != nil {
			whole, err = newShardTable(resp.Group)
		}
		if err != nil {
			return false, err
		}
		if whole != nil {
			whole.apply(resp)
		} else {
			changes = append(changes, resp)
		}
		f.m.client.routes.learnNodes(resp.Nodes)
		switch {
		case !resp.Complete:
			extend()
			continue
		case whole != nil:
			f.m.replace(whole)
		default:
			f.m.update(changes...)
		}
		return resp.Stale, nil
	}
}

// pickConn returns a connection, preferably neither to the previous node nor to a silent one. The connection to a
// silent node is still ready, so Client.pickConn would choose it over one that has yet to connect. The caller must
// release the connection.
func (f *routeFollower) pickConn(ctx context.Context) (*conn, error) {
	c := f.m.client
	if f.lastAddr == "" {
		return c.pickConn(ctx, location{}, "")
	}
	others := slices.DeleteFunc(c.candidates(location{}, f.lastAddr), func(addr string) bool {
		return addr == f.lastAddr || slices.Contains(f.silent, addr)
	})
	for _, addr := range others[:min(len(others), immediateStreams)] {
		n, err := c.conns.acquire(addr)
		if err != nil {
			return nil, err
		}
		brief, cancel := context.WithTimeout(ctx, otherNodeWait)
		isReady := n.wait(brief)
		cancel()
		if isReady {
			return n, nil
		}
		c.conns.release(n)
	}
	return c.pickConn(ctx, location{}, f.lastAddr)
}

// streamError converts the error that has ended a stream.
func streamError(err error) error {
	if err == errStale || err == errUnknownPartition {
		return err
	}
	switch status.Code(err) {
	case codes.NotFound:
		return ErrNoShardGroup
	case codes.PermissionDenied:
		const hint = "the map needs the role viewer: an admin grants it with cairn user grant USER --role viewer"
		return fmt.Errorf("%w: %s", rpctypes.ErrPermissionDenied, hint)
	case codes.Unimplemented, codes.ResourceExhausted: // an older or a busy node
		return &Unavailable{Cause: err}
	}
	return outcome(err, true /* sent */, reads)
}

// awaitFirstUpdate returns when the follower has reported an update, or an error that another node would repeat.
func awaitFirstUpdate(ctx context.Context, reports <-chan error) error {
	var last error = errSilent
	for {
		select {
		case err := <-reports:
			_, isUnavailable := errors.AsType[*Unavailable](err)
			_, isThrottled := errors.AsType[*Throttled](err)
			if !isUnavailable && !isThrottled {
				return err
			}
			last = err
		case <-ctx.Done():
			return timeoutError(ctx, last)
		}
	}
}

// replace installs a whole map.
func (m *ShardMap) replace(t *shardTable) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if t.group == m.table.group {
		t.inherit(m.table)
		t.setEndpoints(t.endpoints)
	}
	for id := range m.waiters {
		m.wake(id)
	}
	assert.Debug(len(m.waiters) == 0, "a caller of Await misses the new table")
	m.table = t
	m.markUnsaved()
}

// dropGroup removes all routes, because the group does not exist.
func (m *ShardMap) dropGroup() {
	if old := m.table; old.group != (groupID{}) {
		m.replace(&shardTable{partition: old.partition, entries: make([]shardEntry, len(old.entries))})
	}
}

// update applies a set of changes. It ignores the shards that have ended, because newer routes cover their keys.
func (m *ShardMap) update(changes ...*clusterpb.WatchRoutesResponse) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, resp := range changes {
		m.table.apply(resp)
		for _, r := range resp.Routes {
			m.wake(shard.ID(r.Shard))
		}
		if len(resp.Routes)+len(resp.Nodes) > 0 {
			m.markUnsaved()
		}
	}
}
