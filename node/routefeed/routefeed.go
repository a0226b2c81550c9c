// Package routefeed serves the streams of routes (api/clusterpb/routes.proto).
//
// A node has one feed for each shard group that its clients follow. The feed polls the index (index.go), and keeps the
// routes in a table (table.go), where each route is encoded once. All streams at the same version send the same bytes
// (updates.go), and no stream waits for the client of another (stream.go). Together, the streams take only a
// share of the CPU (pacer.go).
//
// A client resumes on any node with a cursor (cursor.go). Each route has the revision of its entry in the index, so a
// node finds the changes since a cursor without a history, and compactions do not matter.
package routefeed

import (
	"context"
	"errors"
	"log/slog"
	"runtime"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Router reads the index and `sys`. router.Router implements it.
type Router interface {
	sysrecords.Reader
	Descriptor(ctx context.Context, ks base.KeyspaceID, key []byte) (*metapb.RangeDescriptor, error)
	Page(ctx context.Context, ks base.KeyspaceID, req *pb.RangeRequest) (resp *pb.RangeResponse, next []byte, err error)
	Now(ctx context.Context, ks base.KeyspaceID, start, end []byte) (base.Revision, error)
	ChangesAt(context.Context, base.NodeID, base.RangeID, *kvpb.ChangesRequest) (*kvpb.ChangesResponse, error)
}

// Members knows the nodes of the cluster. membership.Members implements it.
type Members interface {
	Nodes() []*metapb.NodeRecord
	Health() (nodes []*metapb.NodeHealth, by base.NodeID, age time.Duration)
}

// Config configures Feeds. All fields are required.
type Config struct {
	ClusterID uint64
	Router    Router
	Members   Members
	Logger    *slog.Logger
}

// Feeds serves the streams of a node. It costs nothing while there are none, and is safe for concurrent use.
type Feeds struct {
	cfg   Config
	ctx   context.Context
	stop  context.CancelCauseFunc
	wg    sync.WaitGroup
	pacer *pacer

	mu    sync.Mutex
	feeds map[uint64]*sharedFeed // by keyspace
}

// sharedFeed is a feed with the count of its streams. Feeds.mu guards the count and the timer.
type sharedFeed struct {
	*feed
	streams int
	unused  *time.Timer // runs while there are no streams
}

// New returns the feeds of a node.
func New(cfg Config) *Feeds {
	fs := &Feeds{cfg: cfg, pacer: newPacer(runtime.GOMAXPROCS(0)), feeds: map[uint64]*sharedFeed{}}
	fs.ctx, fs.stop = context.WithCancelCause(context.Background())
	return fs
}

// Stop ends all streams, and waits for the goroutines of the feeds.
func (fs *Feeds) Stop() {
	fs.mu.Lock()
	fs.stop(base.ErrStopped)
	fs.mu.Unlock()
	fs.wg.Wait()
}

// Watch implements Cluster.WatchRoutes. It calls send for each response, and always returns an error. The error is a
// *base.Refused if the group does not exist, or is dropped.
func (fs *Feeds) Watch(ctx context.Context, req *clusterpb.WatchRoutesRequest, send func(Message) error) error {
	from := parseCursor(req.Cursor)
	starting, cancel := context.WithTimeout(ctx, base.RequestTimeout)
	defer cancel()
	f, err := fs.open(starting, req.Group, from)
	if err == nil {
		defer fs.release(f)
		err = f.catchUp(starting, from)
	}
	if _, isRefused := errors.AsType[*base.Refused](err); isRefused {
		return err
	}
	if err != nil {
		return status.Errorf(codes.Unavailable, "cannot read the routes of %s (%v): try another node", req.Group, err)
	}
	return f.stream(ctx, from, send)
}

// open returns the feed of the group with a name. The caller must release it. A client that resumes does not depend on
// the leader of `sys`, which may be failing over too. If its group was dropped, the feed finds that out.
func (fs *Feeds) open(ctx context.Context, name string, from cursor) (*sharedFeed, error) {
	if from.keyspace != 0 {
		record := fs.runningRecord(from.keyspace)
		if record == nil {
			record, _ = readGroup(ctx, sysrecords.Serializable(fs.cfg.Router), name) // the read below reports errors
		}
		if record.GetKeyspaceId() == from.keyspace && record.Name == name {
			return fs.acquire(record)
		}
	}
	record, err := readGroup(ctx, fs.cfg.Router, name)
	if err != nil {
		return nil, err
	}
	return fs.acquire(record)
}

// runningRecord returns the record of a group whose feed is running, or nil.
func (fs *Feeds) runningRecord(keyspace uint64) *metapb.KeyspaceRecord {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if f := fs.feeds[keyspace]; f != nil && f.ctx.Err() == nil {
		return f.record
	}
	return nil
}

func (fs *Feeds) acquire(record *metapb.KeyspaceRecord) (*sharedFeed, error) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.ctx.Err() != nil {
		return nil, base.ErrStopped
	}
	f := fs.feeds[record.KeyspaceId]
	if f == nil || f.ctx.Err() != nil {
		f = &sharedFeed{feed: startFeed(fs.ctx, &fs.cfg, record, fs.pacer, &fs.wg)}
		fs.feeds[record.KeyspaceId] = f
	}
	if f.unused != nil {
		f.unused.Stop()
	}
	f.streams++
	return f, nil
}

func (fs *Feeds) release(f *sharedFeed) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	f.streams--
	if f.streams == 0 {
		f.unused = time.AfterFunc(linger, func() { fs.endIfUnused(f) })
	}
}

func (fs *Feeds) endIfUnused(f *sharedFeed) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if f.streams > 0 {
		return
	}
	f.end(base.ErrStopped)
	if fs.feeds[f.record.KeyspaceId] == f {
		delete(fs.feeds, f.record.KeyspaceId)
	}
}
