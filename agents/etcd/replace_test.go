//go:build servers

package etcd_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

// TestClientsContinueFromEtcdToCairnAndBack follows docs/how-to/replace-etcd.md under one client, with a writer, a
// watch, the owner of a lock and a waiter.
func TestClientsContinueFromEtcdToCairnAndBack(t *testing.T) {
	t.Parallel()
	restoreTool, err := exec.LookPath("etcdutl")
	if err != nil {
		if restoreTool, err = exec.LookPath("/usr/bin/etcdctl"); err != nil { // bin/etcdctl is too new to restore
			t.Skip("SKIPPED: needs etcdutl, or Debian's etcd-client")
		}
	}
	c := newCluster(t)
	n := &node{dir: c.dir + "/db1", address: c.network + "1:17400", endpoint: c.network + "1:17500"}
	c.nodes = append(c.nodes, n)
	c.check(os.Mkdir(n.dir, 0o700))
	peers := "http://" + c.network + "1:17501"
	member := []string{"--name=one", "--initial-cluster=one=" + peers, "--initial-advertise-peer-urls=" + peers}
	startEtcd := func(dir string) *exec.Cmd {
		url := "http://" + n.endpoint
		return c.start(n,
			"etcd", append([]string{"--data-dir", dir, "--listen-peer-urls", peers, "--listen-client-urls", url,
				"--advertise-client-urls", url, "--heartbeat-interval=10", "--election-timeout=100"}, member...)...)
	}
	startCairn := func(args ...string) *exec.Cmd {
		return c.start(n, "cairn",
			append([]string{"start", "--store", n.dir + "/cairn", "--listen", n.address}, args...)...)
	}
	server := startEtcd(n.dir + "/old")
	app := startApplication(c.harness, n.endpoint)

	c.terminate(server)
	c.run(c.dir+"/cairn", "snapshot", "convert", n.dir+"/old/member/snap/db", n.dir+"/from.snap")
	c.run(c.dir+"/cairn", "snapshot", "restore", n.dir+"/from.snap", "--store", n.dir+"/cairn")
	server = startCairn("--listen-keyspace", "default="+n.endpoint)
	app.continues("on Cairn")

	c.cairn("keyspace convert default --sharded --yes")
	c.cairn("keyspace convert default --finish --yes")
	c.cairn("range split --keyspace default --key m")
	app.continues("on a sharded keyspace")

	c.terminate(server)
	server = startCairn()
	var seen int64 // a transaction over two ranges has a revision at which nothing was written
	c.await("Cairn serves without the client's port", func() error {
		return c.etcd(n.address, func(ctx context.Context, cairn *clientv3.Client) error {
			resp, err := cairn.Txn(ctx).Then(clientv3.OpDelete("absent"), clientv3.OpDelete("not there")).Commit()
			if err == nil {
				seen = resp.Header.Revision
			}
			return err
		})
	})
	c.cairn("snapshot save " + n.dir + "/back.snap")
	kill(server)
	c.run(c.dir+"/cairn", "snapshot", "convert", n.dir+"/back.snap", n.dir+"/back.db")
	c.run(restoreTool,
		append([]string{"snapshot", "restore", n.dir + "/back.db", "--data-dir", n.dir + "/new"}, member...)...)
	startEtcd(n.dir + "/new")
	if revision := app.continues("on etcd again"); revision <= seen {
		t.Errorf("etcd wrote at revision %d, want more than %d, which a client of Cairn has seen", revision, seen)
	}

	c.check(app.owner.Close())
	c.check(<-app.waiter)
}

func (h harness) run(program string, args ...string) {
	h.t.Helper()
	if out, err := exec.CommandContext(h.ctx, program, args...).CombinedOutput(); err != nil {
		h.t.Fatalf("%s %q: %v\n%s", program, args, err, out)
	}
}

func (h harness) terminate(server *exec.Cmd) {
	h.check(server.Process.Signal(syscall.SIGTERM))
	_ = server.Wait() // etcd ends by the signal
}

// application is a client that knows only one address.
type application struct {
	harness
	client *clientv3.Client
	owner  *concurrency.Session
	waiter chan error // result of the second Lock
	before *clientv3.GetResponse

	mu      sync.Mutex
	acked   []write
	watched []write
}

type write struct {
	key      string
	revision int64
}

func startApplication(h harness, endpoint string) *application {
	reconnect := grpc.ConnectParams{
		Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second},
		MinConnectTimeout: time.Minute,
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   []string{endpoint},
		Logger:      zap.NewNop(),
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(reconnect)},
	})
	h.check(err)
	a := &application{harness: h, client: client, waiter: make(chan error, 1)}
	var wg sync.WaitGroup
	ctx, cancel := context.WithCancel(h.ctx)
	h.t.Cleanup(func() { cancel(); _ = client.Close(); wg.Wait() })

	for _, op := range []clientv3.Op{
		clientv3.OpPut("a", "1"), clientv3.OpPut("b", "1"), clientv3.OpPut("a", "2"), clientv3.OpDelete("b"),
	} {
		h.await("etcd accepts a write", func() error { _, err := client.Do(ctx, op); return err })
	}
	_, err = client.Compact(ctx, 3)
	h.check(err)
	a.owner = a.session()
	h.check(concurrency.NewMutex(a.owner, "lock").Lock(ctx))
	second := concurrency.NewMutex(a.session(), "lock")
	wg.Go(func() { a.waiter <- second.Lock(ctx) })
	h.await("the second session waits", func() (err error) {
		a.before, err = client.Get(ctx, "", clientv3.WithPrefix())
		if err != nil {
			return err
		}
		return unless(a.before.Count == 3, "got the keys %v", a.before.Kvs)
	})
	wg.Go(func() { a.watch(ctx) })
	wg.Go(func() { a.write(ctx) })
	a.continues("on etcd")
	return a
}

func (a *application) session() *concurrency.Session {
	lease, err := a.client.Grant(a.ctx, 600)
	a.check(err)
	s, err := concurrency.NewSession(a.client, concurrency.WithLease(lease.ID), concurrency.WithTTL(600))
	a.check(err)
	return s
}

func (a *application) watch(ctx context.Context) {
	for resp := range a.client.Watch(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(a.before.Header.Revision+1)) {
		a.mu.Lock()
		for _, e := range resp.Events {
			a.watched = append(a.watched, write{string(e.Kv.Key), e.Kv.ModRevision})
		}
		a.mu.Unlock()
	}
}

func (a *application) write(ctx context.Context) {
	for i, tick := 0, time.Tick(20*time.Millisecond); ctx.Err() == nil; i++ {
		<-tick
		key := fmt.Sprint("write/", i)
		if resp, err := a.client.Put(ctx, key, ""); err == nil {
			a.mu.Lock()
			a.acked = append(a.acked, write{key, resp.Header.Revision})
			a.mu.Unlock()
		}
	}
}

func (a *application) history() (acked, watched []write) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.acked, a.watched
}

// continues waits for more writes, and checks that the client has lost nothing. It returns the revision of the latest
// write.
func (a *application) continues(where string) int64 {
	a.t.Helper()
	earlier, _ := a.history()
	var acked, watched []write
	a.await("writes succeed "+where, func() error {
		acked, _ = a.history()
		return unless(len(acked) > len(earlier)+5, "too few writes")
	})
	last := acked[len(acked)-1]
	a.await("the watch continues "+where, func() error {
		_, watched = a.history()
		return unless(slices.Contains(watched, last), "no event for %v", last)
	})
	watched = watched[:slices.Index(watched, last)+1]
	resp, err := a.client.Get(a.ctx, "write/", clientv3.WithPrefix(), clientv3.WithRev(last.revision),
		clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend))
	a.check(err)
	var stored []write
	for _, kv := range resp.Kvs {
		stored = append(stored, write{string(kv.Key), kv.ModRevision})
	}
	if !slices.Equal(watched, stored) ||
		slices.ContainsFunc(acked, func(w write) bool { return !slices.Contains(stored, w) }) {
		a.t.Fatalf("%s: writes differ:\nacknowledged %v\nwatched %v\nstored %v", where, acked, watched, stored)
	}

	resp, err = a.client.Get(a.ctx, "", clientv3.WithPrefix(), clientv3.WithRev(a.before.Header.Revision))
	a.check(err)
	if got, want := fmt.Sprint(resp.Kvs), fmt.Sprint(a.before.Kvs); got != want {
		a.t.Fatalf("%s: got %s at the first revision, want %s", where, got, want)
	}
	if _, err := a.client.Get(a.ctx, "a", clientv3.WithRev(2)); err == nil {
		a.t.Fatalf("%s: a compacted revision can be read", where)
	}
	lease, err := a.client.TimeToLive(a.ctx, a.owner.Lease(), clientv3.WithAttachedKeys())
	a.check(err)
	if lease.GrantedTTL != 600 || len(lease.Keys) != 1 || len(a.waiter) > 0 {
		a.t.Fatalf("%s: the owner's lease is %+v, and %d waiters have returned; want the lock's key, and none",
			where, lease, len(a.waiter))
	}
	return last.revision
}
