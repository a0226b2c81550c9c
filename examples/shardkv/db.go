// Package shardkv is a small key-value database whose shards Cairn manages. It shows what a database has to do itself,
// and no more.
//
// Each copy of a shard has a log and a map of items, both in Pebble. The leader appends a write to its log, and the
// followers fetch it. Once enough copies have synced the write, the leader applies and acknowledges it. Start reading
// at storage.go, which carries out Cairn's calls; then txn.go for clients, and leader.go and follower.go for
// replication. disk.go and calls.go deal with a disk that fails. The other files implement optional interfaces: for
// example, split.go splits and merges shards.
//
// # Disk space and disk errors
//
// The database reports the size of a shard's keys and values, as shard.Status.Bytes asks. It needs more space than
// that. The log of each copy holds at least the latest 1,000 writes, whatever their size, and deleted data stays on the
// disk until Pebble compacts it.
//
// If its disk is full, the database refuses all requests and reports a failure, so Cairn lets other copies lead. It
// continues once 64 MiB are free. It cannot free that space itself, because even a deletion is a write. After any other
// error of the disk, and after a failed sync, the database keeps reporting the failure until you restart it.
package shardkv

import (
	"context"
	"encoding/binary"
	"errors"
	"iter"
	"maps"
	"math"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/examples/shardkv/kvpb"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/pools"
)

// DB holds the copies of shards on one node. It implements shard.Storage, shard.Capable, shard.Throttler,
// shard.Splitter, shard.Replacer, shard.Stamper, shard.Salvager, shard.Driller and shard.Configurable.
type DB struct {
	kvpb.UnimplementedShardKVServer
	throttle
	settings
	dir    string
	disk   *disk
	pebble *pebble.DB
	server *grpc.Server
	ctx    context.Context // ends with Close
	cancel context.CancelFunc
	wg     sync.WaitGroup
	index  index
	meter  pools.Meter

	requests trafficCounter

	allowsVolatile bool

	mu          sync.Mutex
	copies      map[shard.ID]*replica
	active      map[shard.ID]bool // the copies that need a new stamp
	fetchQueues map[string]*queue // by a leader's endpoint: the local copies that have a fetch to send there
	stampedAt   time.Time         // when advanceStamps last synced
	lastKept    int64             // the latest result of uniqueTime
}

// Open opens a database, and creates it if necessary. It fails on a full disk.
func Open(dir string) (*DB, error) { return open(dir, vfs.Default) }

func open(dir string, fs vfs.FS) (*DB, error) {
	d := &DB{
		dir:         dir,
		copies:      map[shard.ID]*replica{},
		active:      map[shard.ID]bool{},
		fetchQueues: map[string]*queue{},
		requests:    trafficCounter{traffic: shard.Traffic{Series: uint64(time.Now().UnixNano())}},
		throttle:    throttle{rate: math.MaxInt64},
	}
	d.disk = newDisk(fs, dir, d.notifyAll)
	d.ctx, d.cancel = context.WithCancel(context.Background())
	d.server = grpc.NewServer(
		grpc.WaitForHandlers(true),
		grpc.NumStreamWorkers(streamWorkers),
		grpc.InitialWindowSize(windowBytes),
		grpc.InitialConnWindowSize(windowBytes),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingInterval / 2}),
	)
	kvpb.RegisterShardKVServer(d.server, d)
	if err := guard(d.ctx, d, func(context.Context) error { return d.load() }); err != nil {
		go d.shutDown() // load may still succeed, and must then release the directory
		return nil, err
	}
	return d, nil
}

// load opens Pebble, and reads the metadata of all copies.
func (d *DB) load() (err error) {
	d.pebble, err = pebble.Open(d.dir, pebbleOptions(d.disk))
	if err != nil {
		return err
	}
	for k, v := range d.scan(d.pebble, []byte{kindMeta}, []byte{kindMeta + 1}) {
		r := d.lockCopy(shard.ID(binary.BigEndian.Uint32(k[1:])), true /* create */)
		must(proto.Unmarshal(v, r.meta))
		if r.meta.Volatile {
			r.rollback = &rollback{}
		}
		r.loadChunks()
		r.publish()
		r.mu.Unlock()
	}
	return nil
}

func pebbleOptions(d *disk) *pebble.Options {
	o := &pebble.Options{
		FS:                          d,
		FormatMajorVersion:          pebble.FormatNewest,
		Logger:                      pebbleLogger{d},
		CacheSize:                   cacheBytes,
		MemTableSize:                memtableBytes,
		MemTableStopWritesThreshold: maxMemtables,
	}
	o.Levels[0].FilterPolicy = bloom.FilterPolicy(10) // each put reads its key first; the other levels inherit this
	// Large values go to separate files, so that compactions need not rewrite them. The settings favour writes
	// over scans and disk space.
	o.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		return pebble.ValueSeparationPolicy{
			Enabled:               true,
			MinimumSize:           512,
			MaxBlobReferenceDepth: 100,
			RewriteMinimumAge:     5 * time.Minute,
			TargetGarbageRatio:    0.3,
		}
	}
	return o
}

// Serve serves clients and other nodes until Close.
func (d *DB) Serve(l net.Listener) error { return d.server.Serve(l) }

// Close completes the running requests and closes the database. Stop the Cairn node first. If the disk has failed,
// Close returns that failure, and the database closes as soon as the disk works again.
func (d *DB) Close() error {
	healthy, closed := d.disk.healthy(), make(chan error, 1)
	go func() { closed <- d.shutDown() }()
	select {
	case err := <-closed:
		return err
	case <-healthy.Done():
		return context.Cause(healthy)
	}
}

func (d *DB) shutDown() error {
	d.cancel()
	defer time.AfterFunc(closeTimeout, d.server.Stop).Stop()
	d.server.GracefulStop()
	d.wg.Wait()
	d.disk.awaitRecovery() // until then, a call of Cairn may be using Pebble
	if d.pebble == nil {
		return nil
	}
	return d.pebble.Close()
}

// lockCopy locks the local copy of a shard, and returns it. If there is none, it returns an empty copy, which the
// database keeps only if create is set.
func (d *DB) lockCopy(id shard.ID, create bool) *replica {
	d.mu.Lock()
	r := d.copies[id]
	if r == nil {
		r = d.newReplica(id)
		if create {
			d.copies[id] = r
		}
	}
	d.mu.Unlock()
	r.mu.Lock()
	return r
}

// eachLocked yields the copies of the given shards, or all copies if ids is empty. Each copy is locked while it is
// yielded.
func (d *DB) eachLocked(ids ...shard.ID) iter.Seq[*replica] {
	if len(ids) == 0 {
		d.mu.Lock()
		defer d.mu.Unlock()
		ids = slices.Collect(maps.Keys(d.copies))
	}
	return func(yield func(*replica) bool) {
		for i, more := 0, true; more && i < len(ids); i++ {
			r := d.lockCopy(ids[i], false /* create */)
			more = yield(r)
			r.mu.Unlock()
		}
	}
}

// sync returns when all earlier writes are on disk. Concurrent calls share one sync.
func (d *DB) sync() { must(d.pebble.LogData(nil, pebble.Sync)) }

// A key in Pebble starts with its kind. Up to kindPrepared, the shard follows. The kind 5 is no longer used.
const (
	kindItems    = 0 // items have the kind 0 or 1 (Meta.Slot); an incoming snapshot is written to the other one
	kindLog      = 2
	kindMeta     = 3
	kindPrepared = 4 // a dump that a restore or an upgrade has built
	kindExtent   = 6 // replaces kindItems if the shard can split; see extent.go
	kindSize     = 7 // see chunk
)

func key(kind uint32, id shard.ID, rest ...byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{byte(kind)}, uint32(id)), rest...)
}

// get decodes the value of a key into m, and reports whether the key exists.
func (d *DB) get(from pebble.Reader, key []byte, m proto.Message) bool {
	v, closer, err := from.Get(key)
	if errors.Is(err, pebble.ErrNotFound) {
		return false
	}
	d.disk.check(err)
	must(errors.Join(proto.Unmarshal(v, m), closer.Close()))
	return true
}

// scan yields the keys in [low, high) with their values. Both are valid until the next iteration.
func (d *DB) scan(from pebble.Reader, low, high []byte) iter.Seq2[[]byte, []byte] {
	return func(yield func(k, v []byte) bool) {
		it, err := from.NewIter(&pebble.IterOptions{LowerBound: low, UpperBound: high})
		d.disk.check(err)
		for ok := it.First(); ok; ok = it.Next() {
			value, err := it.ValueAndErr()
			d.disk.check(err)
			if !yield(it.Key(), value) {
				break
			}
		}
		d.disk.check(it.Close())
	}
}

func encode(m proto.Message) []byte {
	raw, err := proto.Marshal(m)
	must(err)
	return raw
}

func decodeItem(raw []byte) *kvpb.Item {
	item := &kvpb.Item{}
	must(proto.Unmarshal(raw, item))
	return item
}

// must panics after an error that only a bug can cause. Writes to Pebble cannot fail, because its disk blocks instead.
func must(err error) {
	if err != nil {
		panic("shardkv: " + err.Error())
	}
}

// queue is a set of shards that have something to send on a stream.
type queue struct {
	ready chan struct{} // has an element if ids is not empty
	mu    sync.Mutex
	ids   map[shard.ID]bool
}

func newQueue() *queue { return &queue{ready: make(chan struct{}, 1), ids: map[shard.ID]bool{}} }

func (q *queue) add(id shard.ID) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.ids) == 0 {
		q.ready <- struct{}{}
	}
	q.ids[id] = true
}

// take waits until the queue has shards, and removes them all. It returns nil when ctx ends.
func (q *queue) take(ctx context.Context) (ids []shard.ID) {
	select {
	case <-q.ready:
		q.mu.Lock()
		defer q.mu.Unlock()
		ids, q.ids = slices.Collect(maps.Keys(q.ids)), map[shard.ID]bool{}
	case <-ctx.Done():
	}
	return ids
}
