package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/cairndb/cairn/client"
)

// ledger writes each key once, from many goroutines of one client, and records what the client reports.
type ledger struct {
	t       *testing.T
	client  *client.Client
	prefix  string
	stopped atomic.Bool
	writers sync.WaitGroup

	succeeded, failed atomic.Int64
	outcomes          sync.Map // the error of each key's put, or nil
}

const ledgerWriters = 32

// startLedger starts the writers. They all write at the multiples of interval, so that their puts share batches.
func startLedger(t *testing.T, cl *client.Client, prefix string, interval time.Duration) *ledger {
	l := &ledger{t: t, client: cl, prefix: prefix}
	for writer := range ledgerWriters {
		l.writers.Go(func() {
			for i := 0; !l.stopped.Load(); i++ {
				<-time.After(time.Until(time.Now().Truncate(interval).Add(interval)))
				key := fmt.Sprint(prefix, writer, "/", i)
				_, err := cl.Put(context.Background(), key, nil)
				l.outcomes.Store(key, err)
				if err == nil {
					l.succeeded.Add(1)
				} else {
					l.failed.Add(1)
				}
			}
		})
	}
	t.Cleanup(l.stop)
	return l
}

func (l *ledger) stop() {
	l.stopped.Store(true)
	l.writers.Wait()
}

func (l *ledger) batched() int64 { return int64(l.client.Stats().Batched) }

// awaitMore waits until a counter has grown by ten for each writer.
func (l *ledger) awaitMore(counter func() int64) {
	l.t.Helper()
	want := counter() + 10*ledgerWriters
	eventually(l.t, time.Minute, func() error {
		if got := counter(); got < want {
			return fmt.Errorf("got %d puts, want %d: %+v", got, want, l.client.Stats())
		}
		return nil
	})
}

// check stops the writers, and checks that each put took effect as the client has reported, and at most once.
func (l *ledger) check(mayFail bool) {
	l.t.Helper()
	l.stop()
	page, err := l.client.GetRange(l.t.Context(), client.Query{Span: client.Prefix(l.prefix)})
	mustDo(l.t, err)
	versions := map[any]int64{}
	for _, kv := range page.KVs {
		versions[kv.Key] = kv.Version
	}
	for key, outcome := range l.outcomes.Range {
		err, _ := outcome.(error)
		isTrue := (versions[key] == 1) == (err == nil) || errors.As(err, new(*client.Ambiguous))
		if !isTrue || versions[key] > 1 || err != nil && !mayFail {
			l.t.Fatalf("%s was written %d times, and its put returned %v", key, versions[key], err)
		}
	}
	l.t.Logf("%s: %d puts succeeded, %d failed, %+v", l.prefix, l.succeeded.Load(), l.failed.Load(), l.client.Stats())
}

func TestRollingRestartFailsNoBatchedWrite(t *testing.T) {
	c := startCluster(t, 3)
	c.waitReplicated(3)
	l := startLedger(t, c.goClient(), "restart/", 20*time.Millisecond)
	for range 3 {
		l.awaitMore(l.batched)
		p := c.leader()
		p.term()
		p.start()
		c.waitReplicated(3)
	}
	l.check(false /* mayFail */)
}

func TestKilledLeaderLeavesBatchedWritesAmbiguous(t *testing.T) {
	c := startCluster(t, 3)
	c.waitReplicated(3)
	l := startLedger(t, c.goClient(), "kill/", 0 /* interval */)
	l.awaitMore(l.batched)
	for try := 0; try < 3 && l.failed.Load() == 0; try++ { // the leadership may move just before the kill
		leader := c.leader()
		leader.kill()
		l.awaitMore(l.batched)
		leader.start()
		c.waitReplicated(3)
	}
	l.check(true /* mayFail */)
	if l.failed.Load() == 0 {
		t.Error("no put was pending when the leader was killed")
	}
}

// The streams of batches have their own backend, so that the test can end only them.
const haproxyConfig = `
global
  stats socket %[1]s level admin
defaults
  mode http
  timeout connect 1m
  timeout client 1m
  timeout server 1m
frontend clients
  bind %[2]s proto h2
  use_backend batches if { path_beg /cairn.batch. }
  default_backend calls
backend calls
  server node %[3]s proto h2
backend batches
  server node %[3]s proto h2
  %[4]s
`

// behindHAProxy returns a client whose connections all lead to a new proxy, and the proxy's admin socket.
func (c *cluster) behindHAProxy(rule string) (_ *client.Client, socket string) {
	dir, addr := shortDir(c.t), freeAddrs(c.t, 1)[0]
	socket, file := filepath.Join(dir, "admin"), filepath.Join(dir, "config")
	mustDo(c.t, os.WriteFile(file, fmt.Appendf(nil, haproxyConfig, socket, addr, c.procs[0].addr, rule), 0o644))
	c.background("haproxy", "-db -f "+file)
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", addr)
	}
	return c.cairnClient(client.Config{
		DialOptions:    []grpc.DialOption{grpc.WithContextDialer(dial)},
		Batching:       client.BatchingOn,
		RequestTimeout: time.Minute,
	}), socket
}

func TestBatchesBehindHAProxy(t *testing.T) {
	if _, err := exec.LookPath("haproxy"); err != nil {
		t.Skip("SKIPPED:", err)
	}
	c := startCluster(t, 1)
	const closeConnection = "http-request reject" // also ends the pending unary calls
	for _, rule := range []string{"http-request deny", closeConnection, "option http-buffer-request"} {
		cl, _ := c.behindHAProxy(rule)
		l := startLedger(t, cl, rule+"/", 0 /* interval */)
		l.awaitMore(l.succeeded.Load)
		l.check(rule == closeConnection /* mayFail */)
		if l.batched() > 0 {
			t.Errorf("%s: got %d batched puts, want none", rule, l.batched())
		}
	}

	cl, socket := c.behindHAProxy("" /* rule */)
	l := startLedger(t, cl, "shutdown/", 0 /* interval */)
	l.awaitMore(l.batched)
	c.eventually(time.Minute, func() error { // the proxy ends every stream, until the client has stopped using them
		admin, err := net.Dial("unix", socket)
		mustDo(t, err)
		defer admin.Close()
		_, err = io.WriteString(admin, "shutdown sessions server batches/node\n")
		mustDo(t, err)
		before := l.batched()
		l.awaitMore(l.succeeded.Load)
		if l.batched() > before {
			return errors.New("the client still sends batches")
		}
		return nil
	})
	l.check(true /* mayFail */)
	if l.failed.Load() > ledgerWriters {
		t.Errorf("got %d failed puts, want at most the %d that were pending", l.failed.Load(), ledgerWriters)
	}
}
