//go:build servers

package etcd_test

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/cairndb/cairn/internal/rig"
)

// TestClientsContinueFromEtcdToCairnAndBack follows docs/how-to/replace-etcd.md under one client, with a writer, a
// watch, the owner of a lock and a waiter.
func TestClientsContinueFromEtcdToCairnAndBack(t *testing.T) {
	t.Parallel()
	tool := restoreTool(t)
	c := newHarness(t)
	m := c.Add()
	endpoint := endpointOf(m)
	cairn := func(command string) {
		c.Await("cairn "+command, func() error {
			_, err := rig.Output(exec.Command(m.Program, append(strings.Fields(command), "--host", m.Address())...))
			return err
		})
	}
	peers := "http://" + c.Subnet + "1:17501"
	member := []string{"--name=one", "--initial-cluster=one=" + peers, "--initial-advertise-peer-urls=" + peers}
	startEtcd := func(dir string) *rig.Process {
		url := "http://" + endpoint
		args := []string{
			"--data-dir", dir, "--listen-peer-urls", peers, "--listen-client-urls", url,
			"--advertise-client-urls", url, "--heartbeat-interval=10", "--election-timeout=100",
		}
		return m.Spawn(exec.Command("etcd", append(args, member...)...), "etcd.log")
	}
	startCairn := func(args ...string) *rig.Process {
		args = append([]string{"start", "--store", m.Path("cairn"), "--listen", m.Address()}, args...)
		return m.Spawn(exec.Command(m.Program, args...), "cairn.log")
	}
	server := startEtcd(m.Dir + "/old")
	app := startApplication(c, endpoint)

	server.Stop(syscall.SIGTERM)
	c.run(m.Program, "snapshot", "convert", m.Dir+"/old/member/snap/db", m.Dir+"/from.snap")
	c.run(m.Program, "snapshot", "restore", m.Dir+"/from.snap", "--store", m.Dir+"/cairn")
	server = startCairn("--listen-keyspace", "default="+endpoint)
	app.continues("on Cairn")

	cairn("keyspace convert default --sharded --yes")
	cairn("keyspace convert default --finish --yes")
	cairn("range split --keyspace default --key m")
	app.continues("on a sharded keyspace")

	server.Stop(syscall.SIGTERM)
	server = startCairn()
	var seen int64 // a transaction over two ranges has a revision at which nothing was written
	c.Await("Cairn serves without the client's port", func() error {
		return c.etcd(m.Address(), func(ctx context.Context, cairn *clientv3.Client) error {
			resp, err := cairn.Txn(ctx).Then(clientv3.OpDelete("absent"), clientv3.OpDelete("not there")).Commit()
			if err == nil {
				seen = resp.Header.Revision
			}
			return err
		})
	})
	cairn("snapshot save " + m.Dir + "/back.snap")
	server.Stop(syscall.SIGKILL)
	c.run(m.Program, "snapshot", "convert", m.Dir+"/back.snap", m.Dir+"/back.db")
	c.run(tool,
		append([]string{"snapshot", "restore", m.Dir + "/back.db", "--data-dir", m.Dir + "/new"}, member...)...)
	startEtcd(m.Dir + "/new")
	if revision := app.continues("on etcd again"); revision <= seen {
		t.Errorf("etcd wrote at revision %d, want more than %d, which a client of Cairn has seen", revision, seen)
	}

	c.Must(app.owner.Close())
	c.Must(<-app.waiter)
}

func restoreTool(t *testing.T) string {
	tool, err := exec.LookPath("etcdutl")
	if err != nil {
		if tool, err = exec.LookPath("/usr/bin/etcdctl"); err != nil { // bin/etcdctl is too new to restore
			t.Skip("SKIPPED: needs etcdutl, or Debian's etcd-client")
		}
	}
	return tool
}

func (h harness) run(program string, args ...string) {
	h.Helper()
	_, err := rig.Output(exec.CommandContext(h.ctx, program, args...))
	h.Must(err)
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
	h.Must(err)
	a := &application{harness: h, client: client, waiter: make(chan error, 1)}
	var wg sync.WaitGroup
	ctx, cancel := context.WithCancel(h.ctx)
	h.Cleanup(func() { cancel(); _ = client.Close(); wg.Wait() })

	for _, op := range []clientv3.Op{
		clientv3.OpPut("a", "1"), clientv3.OpPut("b", "1"), clientv3.OpPut("a", "2"), clientv3.OpDelete("b"),
	} {
		h.Await("etcd accepts a write", func() error { _, err := client.Do(ctx, op); return err })
	}
	_, err = client.Compact(ctx, 3)
	h.Must(err)
	a.owner = a.session()
	h.Must(concurrency.NewMutex(a.owner, "lock").Lock(ctx))
	second := concurrency.NewMutex(a.session(), "lock")
	wg.Go(func() { a.waiter <- second.Lock(ctx) })
	h.Await("the second session waits", func() (err error) {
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
	a.Must(err)
	s, err := concurrency.NewSession(a.client, concurrency.WithLease(lease.ID), concurrency.WithTTL(600))
	a.Must(err)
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
			a.Acknowledged(key)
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
	a.Helper()
	earlier, _ := a.history()
	var acked, watched []write
	a.Await("writes succeed "+where, func() error {
		acked, _ = a.history()
		return unless(len(acked) > len(earlier)+5, "too few writes")
	})
	last := acked[len(acked)-1]
	a.Await("the watch continues "+where, func() error {
		_, watched = a.history()
		return unless(slices.Contains(watched, last), "no event for %v", last)
	})
	watched = watched[:slices.Index(watched, last)+1]
	resp, err := a.client.Get(a.ctx, "write/", clientv3.WithPrefix(), clientv3.WithRev(last.revision),
		clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend))
	a.Must(err)
	var stored []write
	for _, kv := range resp.Kvs {
		stored = append(stored, write{string(kv.Key), kv.ModRevision})
	}
	if !slices.Equal(watched, stored) ||
		slices.ContainsFunc(acked, func(w write) bool { return !slices.Contains(stored, w) }) {
		a.Fatalf("%s: writes differ:\nacknowledged %v\nwatched %v\nstored %v", where, acked, watched, stored)
	}

	resp, err = a.client.Get(a.ctx, "", clientv3.WithPrefix(), clientv3.WithRev(a.before.Header.Revision))
	a.Must(err)
	if got, want := fmt.Sprint(resp.Kvs), fmt.Sprint(a.before.Kvs); got != want {
		a.Fatalf("%s: got %s at the first revision, want %s", where, got, want)
	}
	if _, err := a.client.Get(a.ctx, "a", clientv3.WithRev(2)); err == nil {
		a.Fatalf("%s: a compacted revision can be read", where)
	}
	lease, err := a.client.TimeToLive(a.ctx, a.owner.Lease(), clientv3.WithAttachedKeys())
	a.Must(err)
	if lease.GrantedTTL != 600 || len(lease.Keys) != 1 || len(a.waiter) > 0 {
		a.Fatalf("%s: the owner's lease is %+v, and %d waiters have returned; want the lock's key, and none",
			where, lease, len(a.waiter))
	}
	return last.revision
}
