package e2e

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/linearizability/virtual"
)

// machines are the simulated machines of the nodes of a cluster.
type machines map[*proc]*virtual.Machine

// startOnMachines starts a cluster of n nodes, each on its own machine.
func startOnMachines(t *testing.T, n int) (*cluster, machines) {
	t.Helper()
	needMachines(t)
	c, all := &cluster{t: t}, machines{}
	for i := range n {
		m := world.AddMachine(fmt.Sprint("node", i+1), netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
		p := newProc(t, m.Name, m.IP.String()+":7400", "--insecure", "--bootstrap-expect", fmt.Sprint(n))
		p.env, all[p], c.procs = []string{m.Env()}, m, append(c.procs, p)
	}
	for _, p := range c.procs {
		p.args = append(p.args, "--join", strings.Join(c.endpoints(), ","))
		p.start()
	}
	c.waitReplicated(min(n, 3))
	return c, all
}

// cut drops all packets between p and the other nodes, or restores the links. Clients still reach p.
func (all machines) cut(p *proc, cut bool) {
	for other, m := range all {
		if other != p {
			m.LinkTo(all[p]).Cut, all[p].LinkTo(m).Cut = cut, cut
		}
	}
}

// probeTimeout is a kubelet's default time-out for a probe.
const probeTimeout = time.Second

// probe calls a health endpoint as a kubelet does.
func probe(p *proc, path string) (code int, body string, err error) {
	cl := http.Client{Timeout: probeTimeout, Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := cl.Get("http://" + p.addr + path)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(b), err
}

// leads reports whether p leads the default keyspace.
func leads(t *testing.T, cl *clientv3.Client, p *proc) bool {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	s, err := cl.Status(ctx, p.addr)
	mustDo(t, err)
	return s.Leader == s.Header.MemberId
}

// requests repeats a request until stop is called, and fails the test at the first error.
type requests struct {
	t    *testing.T
	name string
	done atomic.Int64
	stop context.CancelFunc
	wg   sync.WaitGroup
}

func startRequests(t *testing.T, name string, do func(ctx context.Context, n int64) error) *requests {
	ctx, cancel := context.WithCancel(context.Background())
	r := &requests{t: t, name: name, stop: cancel}
	for range 3 {
		r.wg.Go(func() {
			for ctx.Err() == nil {
				began := time.Now()
				opctx, end := context.WithTimeout(ctx, 20*time.Second)
				err := do(opctx, r.done.Load())
				end()
				if err != nil && ctx.Err() == nil {
					t.Errorf("%s failed after %s: %v", name, time.Since(began).Round(time.Millisecond), err)
					return
				}
				r.done.Add(1)
			}
		})
	}
	return r
}

// wait waits for n more requests.
func (r *requests) wait(c *cluster, n int64) {
	r.t.Helper()
	goal := r.done.Load() + n
	c.eventually(40*time.Second, func() error {
		if d := r.done.Load(); d < goal && !r.t.Failed() {
			return fmt.Errorf("%s: %d of %d requests", r.name, d, goal)
		}
		return nil
	})
}

func (r *requests) end() {
	r.stop()
	r.wg.Wait()
}

// A client of etcd that knows all three nodes has no failed request while one of them is cut off from the others: reads
// across the moment of the cut, writes as soon as the node knows of it and another one leads. Leases stay alive. A
// kubelet's probes are answered within their time-out, and none that leads to a restart fails.
func TestIsolatedNodeFailsNoRequest(t *testing.T) {
	c, machines := startOnMachines(t, 3)
	c.wantOutput("exit 0", "policy set balance=off") // the follower could become the leader just before its cut
	c.waitReady()
	for _, leader := range []bool{false, true} {
		t.Run(fmt.Sprintf("leader=%v", leader), func(t *testing.T) {
			cl := c.client()
			var isolated *proc
			for _, p := range c.procs {
				if leads(t, cl, p) == leader {
					isolated = p
				}
			}
			lease, err := cl.Grant(t.Context(), 5)
			mustDo(t, err)
			_, err = cl.Put(t.Context(), "leased", "x", clientv3.WithLease(lease.ID))
			mustDo(t, err)
			alive, err := cl.KeepAlive(t.Context(), lease.ID)
			mustDo(t, err)
			reads := startRequests(t, "read", func(ctx context.Context, _ int64) error {
				_, err := cl.Get(ctx, "k")
				return err
			})
			defer reads.end()
			reads.wait(c, 30)

			machines.cut(isolated, true)
			defer machines.cut(isolated, false)
			admin := clusterpb.NewClusterClient(dialRaw(t, isolated.addr))
			eventually(t, 15*time.Second, func() error {
				probes(t, isolated)
				// An idle node can lose its leader before its own support expires, and forwards writes until then.
				own, err := admin.NodeStatus(t.Context(), &clusterpb.NodeStatusRequest{})
				if err != nil || slices.ContainsFunc(own.Supports, func(s *clusterpb.SupportEntry) bool {
					return s.LeftMicros > 0
				}) {
					return fmt.Errorf("the node does not know of the cut yet: supports %v, error %v",
						own.GetSupports(), err)
				}
				if code, said, _ := probe(isolated, "/readyz"); code != http.StatusServiceUnavailable {
					return fmt.Errorf("readyz of the isolated node: %d %s", code, said)
				}
				if !slices.ContainsFunc(c.procs, func(p *proc) bool { return p != isolated && leads(t, cl, p) }) {
					// A write on its way to the former leader would be ambiguous.
					return errors.New("no other node leads yet")
				}
				return nil
			})
			writes := startRequests(t, "write", func(ctx context.Context, n int64) error {
				_, err := cl.Put(ctx, "k", fmt.Sprint(n))
				return err
			})
			defer writes.end()
			txns := startRequests(t, "transaction", func(ctx context.Context, n int64) error {
				_, err := cl.Txn(ctx).Then(clientv3.OpPut("t", fmt.Sprint(n)), clientv3.OpDelete("u")).Commit()
				return err
			})
			defer txns.end()
			for _, r := range []*requests{reads, writes, txns} {
				r.wait(c, 100)
			}
			for _, p := range c.procs {
				probes(t, p)
			}
			// The lease's whole time passes while the node is cut off.
			for deadline := time.Now().Add(5 * time.Second); time.Now().Before(deadline); {
				if _, ok := <-alive; !ok {
					t.Fatal("the lease was lost")
				}
			}
			machines.cut(isolated, false)
			c.waitReady()
		})
	}
}

// probes calls the endpoints that answer whether a restart would help, and expects them to succeed.
func probes(t *testing.T, p *proc) {
	t.Helper()
	for _, path := range []string{"/livez", "/health?serializable=true"} {
		if code, response, err := probe(p, path); err != nil || code != http.StatusOK {
			t.Errorf("%s of %s: %d %s (%v)", path, p.name, code, response, err)
		}
	}
	for _, path := range []string{"/health", "/readyz"} {
		if _, _, err := probe(p, path); err != nil && !errors.Is(err, context.Canceled) {
			t.Errorf("%s of %s: %v", path, p.name, err)
		}
	}
}

// A client's short leases stay alive while the process that leads their range is frozen, its connections open, if the
// client talks to another node: that node forwards to the new leader as soon as it learns of the election.
func TestFrozenLeaderLosesNoLease(t *testing.T) {
	c := startCluster(t, 3)
	c.waitReady()
	frozen := c.leader()
	cl := c.client(c.othersThan(frozen)[0])
	lease, err := cl.Grant(t.Context(), 3)
	mustDo(t, err)
	_, err = cl.Put(t.Context(), "leased", "x", clientv3.WithLease(lease.ID))
	mustDo(t, err)
	alive, err := cl.KeepAlive(t.Context(), lease.ID)
	mustDo(t, err)
	<-alive
	mustDo(t, frozen.cmd.Process.Signal(syscall.SIGSTOP))
	defer func() { mustDo(t, frozen.cmd.Process.Signal(syscall.SIGCONT)) }()
	for frozenAt := time.Now(); time.Since(frozenAt) < 12*time.Second; { // longer than a request and a lease last
		if _, ok := <-alive; !ok {
			t.Fatalf("the lease was lost %s after the leader was frozen", time.Since(frozenAt))
		}
	}
	if got, err := cl.Get(t.Context(), "leased"); err != nil || len(got.Kvs) != 1 {
		t.Errorf("the leased key: %v, %v", got, err)
	}
}

// A node without a replica of the keyspace answers with the same kind of values as the others, and a compaction at the
// revision that its status names works.
func TestNodeWithoutReplicaFillsItsAnswers(t *testing.T) {
	c := startCluster(t, 4)
	c.waitReady()
	cl := c.client()
	for i := range 10 {
		_, err := cl.Put(t.Context(), "k", fmt.Sprint(i))
		mustDo(t, err)
	}
	for _, p := range c.procs {
		own := c.client(p.addr)
		members, err := own.MemberList(t.Context())
		mustDo(t, err)
		put, err := own.Put(t.Context(), "k", p.name)
		mustDo(t, err)
		var s *clientv3.StatusResponse
		eventually(t, 10*time.Second, func() error { // a follower applies a moment later
			s, err = cl.Status(t.Context(), p.addr)
			if err == nil && s.Header.Revision < put.Header.Revision {
				err = fmt.Errorf("status at revision %d, the last write was at %d",
					s.Header.Revision, put.Header.Revision)
			}
			return err
		})
		if members.Header.RaftTerm == 0 || put.Header.RaftTerm == 0 || s.Header.RaftTerm == 0 ||
			s.RaftTerm == 0 || s.Leader == 0 ||
			s.RaftIndex == 0 || s.RaftAppliedIndex == 0 || s.IsLearner || len(s.Errors) > 0 {
			t.Errorf("%s: members %v, put %v, status %+v", p.name, members.Header, put.Header, s)
		}
		if _, err := own.Compact(t.Context(), s.Header.Revision); err != nil {
			t.Errorf("%s: compacting at its revision: %v", p.name, err)
		}
	}
}

// Until its peers have connected to it, a restarted node hears nothing, considers itself cut off, and refuses requests.
func TestRestartedNodeDoesNotWaitForBackoffOfPeers(t *testing.T) {
	c, _ := startOnMachines(t, 3)
	for _, p := range slices.Repeat(c.procs, 3) {
		p.kill()
		<-time.After(10 * time.Second) // lets the backoff reach its maximum
		p.start()
		started := time.Now()
		c.eventually(10*time.Second, func() error {
			code, body, err := probe(p, "/readyz")
			if code != http.StatusOK {
				return errors.Join(err, errors.New(body))
			}
			return nil
		})
		if took := time.Since(started); took > 500*time.Millisecond {
			t.Errorf("%s was ready after %s, want at most 500ms", p.addr, took)
		}
	}
}
