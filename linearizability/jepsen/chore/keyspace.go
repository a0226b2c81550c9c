package chore

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	goclient "github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/linearizability/jepsen/cluster"
)

// mirror pairs a keyspace with an in-memory map of its expected content. Each key has a single writer. After a write
// has failed, the content of the keyspace is unknown, and the mirror can only be dropped.
type mirror struct {
	cluster      *cluster.Cluster
	rand         *base.Rand
	client       *goclient.Client
	kv           goclient.KV
	sharded      bool
	leases       []int64
	keys         map[string]keyVersion
	lastRevision int64 // the highest revision of a write

	mu      sync.Mutex
	unseen  map[string][]keyVersion // by key: the changes that the watch has not returned yet
	changes []int                   // by write: the number of keys that it changes
}

// keyVersion is the state of a key after a write.
type keyVersion struct {
	value string // empty after a deletion
	lease int64
	write int // index in mirror.changes
}

// mirrorTTL is so long that no lease of a mirror expires.
const mirrorTTL = 10 * time.Hour

// Values of withMirror's parameter single.
const singleKeyspace, shardedKeyspace = true, false

// withMirror creates a keyspace, calls use, and drops the keyspace.
func withMirror(ctx context.Context, c *cluster.Cluster, r *base.Rand, single bool, use func(*mirror) error) error {
	m := &mirror{
		cluster: c,
		rand:    r,
		sharded: !single,
		keys:    make(map[string]keyVersion),
		unseen:  make(map[string][]keyVersion),
	}
	if err := m.connect(ctx, c.NewName("mirror")); err != nil {
		return err
	}
	err := m.create(ctx)
	if err == nil {
		err = use(m)
	} else {
		c.FailedCreations.Store(m.kv.Name(), true)
	}
	return errors.Join(err, m.drop(ctx), m.client.Close())
}

// create creates the keyspace, sometimes with overlapping requests, as the processes of a starting application do.
func (m *mirror) create(ctx context.Context) error {
	return concurrently(m.rand, cluster.OneOf(m.rand, 1, 3), func(r *base.Rand) error {
		cluster.Sleep(ctx, time.Duration(r.Int63n(int64(m.cluster.ScaleTimeout(50*time.Millisecond)))))
		_, err := m.client.CreateKeyspace(ctx, m.kv.Name(), !m.sharded)
		if status.Code(err) == codes.AlreadyExists {
			return nil
		}
		return err
	})
}

func (m *mirror) connect(ctx context.Context, keyspace string) error {
	client, err := m.cluster.NewClient(ctx, "" /* keyspace */, cluster.DialTimeout)
	if err == nil {
		m.client, m.kv = client, client.Keyspace(keyspace)
	}
	return err
}

func (m *mirror) drop(ctx context.Context) error {
	return cluster.Eventually(ctx, func(ctx context.Context) error {
		_, err := m.client.DropKeyspace(ctx, m.kv.Name())
		if _, gone := errors.AsType[*goclient.NoKeyspace](err); gone {
			return nil
		}
		return err
	})
}

// retry repeats a call while it fails with Unavailable, which means that the call had no effect. It turns errors that
// no fault can explain into a wrongResult.
func (m *mirror) retry(ctx context.Context, what string, call func() error) error {
	err := call()
	for _, again := errors.AsType[*goclient.Unavailable](err); again && cluster.Sleep(ctx, time.Second); {
		err = call()
		_, again = errors.AsType[*goclient.Unavailable](err)
	}
	_, missing := errors.AsType[*goclient.NoKeyspace](err)
	for _, unexplained := range []error{rpctypes.ErrLeaseNotFound, rpctypes.ErrFutureRev, rpctypes.ErrCompacted} {
		if missing || errors.Is(err, unexplained) {
			return wrongf("%s in keyspace %s: %v", what, m.kv.Name(), err)
		}
	}
	if err != nil {
		return fmt.Errorf("%s in keyspace %s: %w", what, m.kv.Name(), err)
	}
	return nil
}

// write records the expected changes in the mirror, and then runs call. call must apply the changes atomically, and
// return their revision, or 0 if the revision is unknown.
func (m *mirror) write(
	ctx context.Context, what string, changes map[string]keyVersion, call func() (int64, error),
) error {
	m.mu.Lock()
	for key, version := range changes {
		version.write = len(m.changes)
		m.unseen[key] = append(m.unseen[key], version)
		m.keys[key] = version
		if version.value == "" {
			delete(m.keys, key)
		}
	}
	m.changes = append(m.changes, len(changes))
	m.mu.Unlock()
	return m.retry(ctx, what, func() error {
		revision, err := call()
		m.mu.Lock()
		defer m.mu.Unlock()
		m.lastRevision = max(m.lastRevision, revision)
		return err
	})
}

// deletions returns the changes that delete the keys for which gone returns true.
func (m *mirror) deletions(gone func(key string, version keyVersion) bool) map[string]keyVersion {
	changes := make(map[string]keyVersion)
	for key, version := range m.keys {
		if gone(key, version) {
			changes[key] = keyVersion{}
		}
	}
	return changes
}

// mirrorKeys has one letter for each key.
const mirrorKeys = "abcdefghijkl"

func drawKey(r *base.Rand) string { return string(cluster.OneOf(r, []byte(mirrorKeys)...)) }

func (m *mirror) drawValue() string {
	if cluster.OneIn(m.rand, 40) {
		return m.cluster.NewName(strings.Repeat("large", int(m.rand.Int63n(140_000))))
	}
	return m.cluster.NewName("v")
}

// change makes n random changes of keys, leases and ranges.
func (m *mirror) change(ctx context.Context, n int) error {
	steps := []func(context.Context) error{
		m.put, m.put, m.put, m.txn, m.deleteRange, m.grant, m.revoke,
		m.reshape, m.reshapeUnderLoad, m.verify, m.readStale,
	}
	for range n {
		if err := cluster.OneOf(m.rand, steps...)(ctx); err != nil {
			return err
		}
	}
	return nil
}

// fill makes the keyspace so large that ranges may split by size, and that a deletion needs several log entries.
func (m *mirror) fill(ctx context.Context) error {
	for key := 'a'; key < 'h'; key++ {
		if err := m.putValue(ctx, string(key), m.cluster.NewName(strings.Repeat("large", 140_000))); err != nil {
			return err
		}
	}
	if err := m.change(ctx, 2); err != nil {
		return err
	}
	return m.deleteSpan(ctx, goclient.Span{Start: "a", End: "h"})
}

func (m *mirror) put(ctx context.Context) error {
	return m.putValue(ctx, drawKey(m.rand), m.drawValue())
}

func (m *mirror) putValue(ctx context.Context, key, value string) error {
	return m.putVersion(ctx, key, keyVersion{value: value, lease: cluster.OneOf(m.rand, append(m.leases, 0)...)})
}

func (m *mirror) putVersion(ctx context.Context, key string, version keyVersion) error {
	return m.write(ctx, "put", map[string]keyVersion{key: version}, func() (int64, error) {
		return m.kv.PutLeased(ctx, key, []byte(version.value), version.lease)
	})
}

func (m *mirror) txn(ctx context.Context) error {
	compared, txn, changes := drawKey(m.rand), goclient.Txn{}, make(map[string]keyVersion)
	txn.If = goclient.If(goclient.Absent(compared))
	if m.keys[compared].value != "" {
		txn.If = goclient.If(goclient.Present(compared))
	}
	for range 3 {
		changes[drawKey(m.rand)] = keyVersion{
			value: m.cluster.NewName("t"),
			lease: cluster.OneOf(m.rand, append(m.leases, 0)...),
		}
	}
	for key, version := range changes {
		txn.Then = append(txn.Then, goclient.PutLeasedOp(key, []byte(version.value), version.lease))
	}
	return m.write(ctx, "transaction", changes, func() (int64, error) {
		result, err := m.kv.Txn(ctx, txn)
		if err != nil {
			return 0, err
		}
		if !result.Succeeded {
			return 0, wrongf("a comparison of key %s failed, although its condition holds", compared)
		}
		return result.Revision, nil
	})
}

func (m *mirror) deleteRange(ctx context.Context) error {
	start := drawKey(m.rand)
	return m.deleteSpan(ctx, goclient.Span{Start: start, End: string(rune(int64(start[0]) + 1 + m.rand.Int63n(4)))})
}

func (m *mirror) deleteSpan(ctx context.Context, span goclient.Span) error {
	changes := m.deletions(func(key string, _ keyVersion) bool { return span.Start <= key && key < span.End })
	return m.write(ctx, "deletion", changes, func() (int64, error) {
		deleted, err := m.kv.DeleteRange(ctx, span)
		if err == nil && int(deleted) != len(changes) {
			err = wrongf("deleted %d keys of %v, want %d", deleted, span, len(changes))
		}
		return 0, err
	})
}

func (m *mirror) grant(ctx context.Context) error {
	return m.retry(ctx, "grant", func() error {
		lease, err := m.kv.Grant(ctx, mirrorTTL)
		if err == nil {
			m.leases = append(m.leases, lease.ID)
		}
		return err
	})
}

func (m *mirror) revoke(ctx context.Context) error {
	if len(m.leases) == 0 {
		return nil
	}
	id := m.leases[0]
	changes := m.deletions(func(_ string, version keyVersion) bool { return version.lease == id })
	err := m.retry(ctx, "time to live", func() error {
		state, err := m.kv.TimeToLive(ctx, id, true /* keys */)
		want := slices.Sorted(maps.Keys(changes))
		if err == nil && !slices.Equal(slices.Sorted(slices.Values(state.Keys)), want) {
			err = wrongf("lease %x has the keys %q, want %q", id, state.Keys, want)
		}
		return err
	})
	m.leases = m.leases[1:]
	if err != nil {
		return err
	}
	return m.write(ctx, "revocation", changes, func() (int64, error) { return 0, m.kv.Revoke(ctx, id) })
}

// split gives a new sharded keyspace two to four ranges.
func (m *mirror) split(ctx context.Context) error {
	for _, key := range cluster.Sample(m.rand, []string{"c", "e", "g", "j"}, 1+m.rand.Int63n(3)) {
		if _, _, err := m.client.SplitRange(ctx, m.kv.Name(), key); err != nil {
			return err
		}
	}
	return nil
}

// reshape splits or merges ranges, or converts the keyspace. The cluster may refuse, and the content stays the same.
func (m *mirror) reshape(ctx context.Context) error {
	switch {
	case m.sharded && cluster.OneIn(m.rand, 3):
		_, _ = m.client.MergeRange(ctx, m.kv.Name(), drawKey(m.rand))
	case m.sharded:
		_, _, _ = m.client.SplitRange(ctx, m.kv.Name(), drawKey(m.rand))
	default:
		step := cluster.OneOf(m.rand, "--sharded --yes", "--single", "--finish --yes")
		_, err := m.cluster.RunCLI(ctx, m.rand, "keyspace convert %s %s", m.kv.Name(), step)
		m.sharded = err == nil && step == "--finish --yes"
	}
	return nil
}

// reshapeUnderLoad calls reshape while several keys are written concurrently, so that a split or merge is applied in
// the same batch as writes.
func (m *mirror) reshapeUnderLoad(ctx context.Context) error {
	const writesPerKey = 5
	var writers errgroup.Group
	for _, key := range cluster.Sample(m.rand, strings.Split(mirrorKeys, ""), 4) {
		writers.Go(func() (err error) {
			for i := 0; i < writesPerKey && err == nil; i++ {
				err = m.putVersion(ctx, key, keyVersion{value: m.cluster.NewName("v")})
			}
			return err
		})
	}
	return errors.Join(m.reshape(ctx), writers.Wait())
}

// verify reads all keys in one of several ways, and compares them with the map.
func (m *mirror) verify(ctx context.Context) error {
	return m.retry(ctx, "read", func() error { return m.compare(ctx, m.kv) })
}

// compare checks that a keyspace has the content of the map.
func (m *mirror) compare(ctx context.Context, kv goclient.KV) error {
	var got []goclient.KeyValue
	if cluster.OneIn(m.rand, 2) {
		for found, err := range kv.Scan(ctx, goclient.ScanOptions{Span: goclient.All()}) {
			if err != nil {
				return err
			}
			got = append(got, found)
		}
	} else {
		for query := (goclient.Query{Limit: 1 + m.rand.Int63n(8)}); ; query.Start = got[len(got)-1].Key + "\x00" {
			page, err := kv.GetRange(ctx, query)
			if err != nil {
				return err
			}
			got, query.Revision = append(got, page.KVs...), page.Revision
			if !page.More {
				break
			}
		}
	}
	var keys []string
	for _, found := range got {
		if want := m.keys[found.Key].value; string(found.Value) != want {
			return wrongf("key %s of %s has the value %.20q, want %.20q", found.Key, kv.Name(), found.Value, want)
		}
		keys = append(keys, found.Key)
	}
	if want := slices.Sorted(maps.Keys(m.keys)); !slices.Equal(keys, want) {
		return wrongf("%s has the keys %q, want %q", kv.Name(), keys, want)
	}
	return nil
}

// readStale reads from any replica, at a revision that the cluster has returned. It first waits for a second, in which
// all replicas reach that revision unless a fault is active.
func (m *mirror) readStale(ctx context.Context) error {
	cluster.Sleep(ctx, m.cluster.ScaleTimeout(time.Second))
	for range 4 {
		query := goclient.Query{Span: goclient.Key(drawKey(m.rand)), Revision: m.lastRevision, Stale: true}
		if _, err := m.kv.GetRange(ctx, query); err != nil {
			return err
		}
	}
	return nil
}

// checkWatch compares the updates of a watch with the changes, until the watch ends.
func (m *mirror) checkWatch(ctx context.Context, from int64, slowness time.Duration) error {
	for update, err := range m.kv.Watch(ctx, goclient.WatchOptions{From: from, PrevKV: true, Progress: true}) {
		if err == nil {
			err = m.checkUpdate(update)
		}
		if err != nil {
			return err
		}
		cluster.Sleep(ctx, slowness)
	}
	return ctx.Err()
}

// checkUpdate checks that an update of a watch has the next change of each key, and contains only whole writes.
func (m *mirror) checkUpdate(u goclient.Update) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	seen := make(map[int]int)
	for _, e := range u.Events {
		next := m.unseen[e.Key]
		if len(next) == 0 || next[0].value != string(e.Value) {
			return wrongf("a watch of %s returns %s=%.20q at revision %d out of order",
				m.kv.Name(), e.Key, e.Value, u.Revision)
		}
		seen[next[0].write]++
		m.unseen[e.Key] = next[1:]
		if len(next) == 1 {
			delete(m.unseen, e.Key)
		}
	}
	for write, count := range seen {
		if count != m.changes[write] {
			return wrongf("revision %d of %s has %d of the %d changes of a write",
				u.Revision, m.kv.Name(), count, m.changes[write])
		}
	}
	return nil
}

// watchTimeout limits the time until a watch has caught up, or has noticed the drop of its keyspace.
const watchTimeout = time.Minute

// keyspaceLifecycle creates a keyspace, changes it while a watch follows the changes, and then compacts and drops it.
func keyspaceLifecycle(ctx context.Context, c *cluster.Cluster, r *base.Rand) error {
	return withMirror(ctx, c, r, cluster.OneIn(r, 3) /* single */, func(m *mirror) error {
		_, start, err := m.kv.Count(ctx, goclient.All())
		if err != nil {
			return err
		}
		watching, stop := context.WithCancel(ctx)
		ended, slowness := make(chan error, 1), cluster.OneOf(r, 0, 300*time.Millisecond)
		go func() { ended <- m.checkWatch(watching, start+1, slowness) }()
		if err = m.change(ctx, 30); err == nil && cluster.OneIn(r, 8) {
			err = m.fill(ctx)
		}
		if err == nil && cluster.OneIn(r, 6) {
			err = m.wakeUp(ctx)
		}
		if err == nil {
			err = m.compactAndDrop(ctx, start+1, ended)
		}
		stop()
		if _, wrong := errors.AsType[*wrongResult](err); !wrong && len(ended) > 0 {
			return errors.Join(err, <-ended)
		}
		return err
	})
}

// compactAndDrop waits until the watch of a mirror has caught up, compacts the keyspace, and drops it. The drop must
// end the watch, whose result arrives on ended. first is the revision at which the watch started.
func (m *mirror) compactAndDrop(ctx context.Context, first int64, ended <-chan error) error {
	ctx, cancel := m.cluster.WithTimeout(ctx, watchTimeout)
	defer cancel()
	err := cluster.Eventually(ctx, func(context.Context) error {
		m.mu.Lock()
		defer m.mu.Unlock()
		if len(m.unseen) > 0 && len(ended) == 0 {
			return fmt.Errorf("the watch of %s lacks changes of %q", m.kv.Name(), slices.Sorted(maps.Keys(m.unseen)))
		}
		return nil
	})
	if err != nil || len(ended) > 0 {
		return err
	}
	if m.lastRevision > first {
		err := errors.Join(m.replaySlowly(ctx, first), m.cancelWatch(ctx, first), m.kv.Compact(ctx, m.lastRevision))
		if err != nil {
			return err
		}
	}
	if err := m.retry(ctx, "read after a compaction", func() error { return m.compare(ctx, m.kv) }); err != nil {
		return err
	}
	if err := m.dropAndAwaitRanges(ctx); err != nil {
		return err
	}
	select {
	case err := <-ended:
		if _, gone := errors.AsType[*goclient.NoKeyspace](err); !gone && status.Code(err) != codes.NotFound {
			return fmt.Errorf("the watch of the dropped keyspace %s has ended with: %w", m.kv.Name(), err)
		}
		return nil
	case <-ctx.Done():
		return fmt.Errorf("the watch of %s continues after the drop", m.kv.Name())
	}
}

// cancelWatch checks that a watch ends with its context.
func (m *mirror) cancelWatch(ctx context.Context, from int64) error {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	for _, err := range m.kv.Watch(watching, goclient.WatchOptions{From: from}) {
		if err == nil && watching.Err() != nil && ctx.Err() == nil {
			return wrongf("a watch of %s continues after the end of its context", m.kv.Name())
		}
		cluster.Sleep(ctx, time.Second)
		cancel()
	}
	return nil
}
