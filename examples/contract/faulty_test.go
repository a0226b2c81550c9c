package contract_test

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

// faulty wraps the sample database, and injects faults into Cairn's calls.
type faulty struct {
	*shardkv.DB

	mu sync.Mutex
	faults
}

type faults struct {
	before    func(ctx context.Context, call string) error
	lie       func(*shard.Held)
	report    func(*shard.Status)
	hungDisk  bool // only for stamps
	latency   time.Duration
	incapable bool // it declares no capabilities
	declared  shard.Description

	// The following fields record Cairn's calls.
	latest  shard.Copy
	rates   shard.CopyRates
	traffic shard.Traffic // grows by 100 requests with each call of Vitals
}

// with changes the faults if change is not nil, and returns them.
func (f *faulty) with(change func(*faults)) faults {
	f.mu.Lock()
	defer f.mu.Unlock()
	if change != nil {
		change(&f.faults)
	}
	return f.faults
}

func (f *faulty) call(ctx context.Context, name string, do func() error) error {
	if before := f.with(nil).before; before != nil {
		if err := before(ctx, name); err != nil {
			return err
		}
	}
	return do()
}

func (f *faulty) Supports(c shard.Capability) bool { return !f.with(nil).incapable && f.DB.Supports(c) }

func (f *faulty) Describe() shard.Description { return f.with(nil).declared }

// fail makes one kind of call fail.
func (f *faulty) fail(name, reason string) {
	f.with(func(f *faults) {
		f.before = func(_ context.Context, call string) error {
			if call == name {
				return errors.New(reason)
			}
			return nil
		}
	})
}

func (f *faulty) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (held shard.Held, err error) {
	err = f.call(ctx, "Fence", func() error { held, err = f.DB.Fence(ctx, id, e); return err })
	if lie := f.with(nil).lie; lie != nil {
		lie(&held)
	}
	return held, err
}

func (f *faulty) Follow(ctx context.Context, c shard.Copy) error {
	f.with(func(f *faults) { f.latest = c })
	return f.call(ctx, "Follow", func() error { return f.DB.Follow(ctx, c) })
}

func (f *faulty) Lead(ctx context.Context, c shard.Copy) error {
	f.with(func(f *faults) { f.latest = c })
	return f.call(ctx, "Lead", func() error { return f.DB.Lead(ctx, c) })
}

func (f *faulty) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (at shard.Position, _ error) {
	err := f.call(ctx, "Yield", func() (err error) { at, err = f.DB.Yield(ctx, id, e, to); return err })
	return at, err
}

func (f *faulty) Confirm(ctx context.Context, c shard.Copy) error {
	f.with(func(f *faults) { f.latest = c })
	return f.call(ctx, "Confirm", func() error { return f.DB.Confirm(ctx, c) })
}

func (f *faulty) AdvanceStamps(ctx context.Context) (map[shard.ID]shard.Stamp, error) {
	if f.with(nil).hungDisk {
		<-ctx.Done()
	}
	return f.DB.AdvanceStamps(ctx)
}

func (f *faulty) Drop(ctx context.Context, id shard.ID) error {
	return f.call(ctx, "Drop", func() error { return f.DB.Drop(ctx, id) })
}

func (f *faulty) Status(ctx context.Context, ids ...shard.ID) ([]shard.Status, error) {
	all, err := f.DB.Status(ctx, ids...)
	if report := f.with(nil).report; report != nil {
		for i := range all {
			report(&all[i])
		}
	}
	return all, err
}

func (f *faulty) Vitals(context.Context) (shard.Vitals, error) {
	now := f.with(func(f *faults) {
		f.traffic.Requests += 100
		f.traffic.Micros += 100 * uint64(f.latency.Microseconds())
	})
	return shard.Vitals{Traffic: &now.traffic}, nil
}

func (f *faulty) LimitCopying(_ context.Context, rates shard.CopyRates) error {
	f.with(func(f *faults) { f.rates = rates })
	return nil
}

// database is a cluster of faulty storages.
type database struct {
	*cluster
	storages map[*node]*faulty
}

func startDatabase(t *testing.T, size int) *database {
	return startWrapped(t, size, func(f *faulty) shard.Storage { return f })
}

// startWrapped lets a test add optional interfaces to the storages.
func startWrapped(t *testing.T, size int, wrap func(*faulty) shard.Storage) *database {
	d := &database{storages: map[*node]*faulty{}}
	d.cluster = newCluster(t, size, func(n *node) (shard.Storage, func()) {
		db, err := shardkv.Open(filepath.Join(n.dir, "data"))
		if err != nil {
			t.Fatal(err)
		}
		l, err := net.Listen("tcp", n.endpoint)
		if err != nil {
			t.Fatal(err)
		}
		go db.Serve(l)
		d.storages[n] = &faulty{DB: db}
		return wrap(d.storages[n]), func() { _ = db.Close() }
	})
	return d
}

// newDatabase returns a database whose only key has the value "first".
func newDatabase(t *testing.T, size int, g client.ShardGroupOptions) *database {
	d := startDatabase(t, size)
	d.fill(g)
	return d
}

// fill creates the group, and writes the first value.
func (d *database) fill(g client.ShardGroupOptions) {
	d.create(g)
	d.use(func(kv *shardkv.Client) {
		d.await("a write succeeds", func() bool { return kv.Put(d.ctx, "key", []byte("first")) == nil })
	})
	d.awaitReplicated()
}

func (d *database) use(f func(*shardkv.Client)) {
	d.t.Helper()
	routes, err := d.client.ShardMap(d.ctx, group, "")
	d.check(err)
	defer routes.Close()
	kv := shardkv.NewClient(routes)
	defer kv.Close()
	f(kv)
}

func (d *database) expect(want string) {
	d.t.Helper()
	d.use(func(kv *shardkv.Client) {
		d.t.Helper()
		if got, _, err := kv.Get(d.ctx, "key"); err != nil || string(got) != want {
			d.t.Fatalf("got %q and error %v, want %q", got, err, want)
		}
	})
}

// expectNoLeader checks that no copy serves for several times the duration of a failover.
func (d *database) expectNoLeader() {
	d.t.Helper()
	d.use(func(kv *shardkv.Client) {
		d.t.Helper()
		ctx, cancel := context.WithTimeout(d.ctx, 2*time.Second)
		defer cancel()
		if got, _, err := kv.Get(ctx, "key"); err == nil {
			d.t.Fatalf("got %q, want no answer", got)
		}
	})
}
