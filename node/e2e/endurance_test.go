package e2e

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"runtime/pprof"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/linearizability/growth"
	"github.com/cairndb/cairn/node/security/pki"
)

var endurance = flag.Duration("endurance", 0, "run only TestEndurance, for this long in virtual time")

const (
	// enduranceRound is the time from one round of work to the next.
	enduranceRound = 15 * time.Minute
	// enduranceReport is the path of the curves and the heap profile, without the extension.
	enduranceReport = "../../out/e2e/endurance"
)

// enduranceLimits are smaller values for constants of the product, by file and name. With them, each cache and each
// list is full after a few hours.
var enduranceLimits = map[string]map[string]string{
	"kv/engine/limits.go":           {"BlockCacheBytes": "4 << 20", "rowCacheBytes": "64 << 10"},
	"kv/segments/limits.go":         {"SegmentBytes": "256 << 10"},
	"meta/watchhub/limits.go":       {"watchTailBytes": "64 << 10"},
	"node/console/limits.go":        {"historyFileBytes": "256 << 10"},
	"node/events/limits.go":         {"MaxEvents": "50"},
	"node/limits.go":                {"plannerPassesBytes": "256 << 10"},
	"node/operations/limits.go":     {"operationsKept": "16"},
	"node/security/authn/limits.go": {"NodeLifetime": "3 * time.Hour", "clientMemory": "2 * time.Hour"},
	"node/store/limits.go":          {"entryCacheBytes": "64 << 10", "versionCacheBytes": "64 << 10"},
}

// enduranceSources returns the files of enduranceLimits with their new values, or nil without -endurance.
func enduranceSources(t *testing.T, root string) map[string]string {
	if *endurance == 0 {
		return nil
	}
	sources := map[string]string{}
	for file, limits := range enduranceLimits {
		path := filepath.Join(root, file)
		text, err := os.ReadFile(path)
		mustDo(t, err)
		for name, value := range limits {
			definition := regexp.MustCompile(`(?m)^\t` + name + ` += .*$`)
			if !definition.Match(text) {
				t.Fatalf("%s has no constant %s", file, name)
			}
			text = definition.ReplaceAll(text, []byte("\t"+name+" = "+value))
		}
		sources[path] = string(text)
	}
	return sources
}

// enduring is a secure cluster of three nodes. Only the last node is ever restarted.
type enduring struct {
	*cluster
	machines machines
	tls      *tls.Config // of an administrator
	admin    *grpc.ClientConn
	key      crypto.Signer // of all client certificates

	heap, goroutines, descriptors, files, disk growth.Quantity
}

// TestEndurance repeats the same work and the same faults for days, and requires that no resource keeps growing.
func TestEndurance(t *testing.T) {
	needMachines(t)
	c := startEnduring(t)
	start := time.Now()
	for round := 0; time.Since(start) < *endurance; round++ {
		c.disturb(round, time.Since(start) < *endurance/4)
		c.eventually(time.Minute, func() error { return c.changeCluster(round) })
		c.eventually(time.Minute, func() error { return c.serveClient(round) })
		<-time.After(time.Until(start.Add(time.Duration(round+1) * enduranceRound)))
		c.measure(time.Since(start))
		if round == int(*endurance/enduranceRound/2) {
			c.saveHeapProfile("-middle")
		}
	}
	all := []*growth.Quantity{&c.heap, &c.goroutines, &c.descriptors, &c.files, &c.disk}
	for _, q := range all {
		for _, curve := range q.Curves {
			t.Logf("floors of %s, %s: %.4g", q.Name, curve.Name, curve.Floors())
		}
		if err := q.Check(); err != nil {
			t.Error(err)
		}
	}
	caption := fmt.Sprint("Three nodes, ", *endurance, " of virtual time.")
	mustDo(t, os.WriteFile(enduranceReport+".svg", growth.SVG(caption, all), 0o644))
	c.saveHeapProfile("")
}

func startEnduring(t *testing.T) *enduring {
	c := &enduring{
		cluster:     &cluster{t: t},
		machines:    machines{},
		heap:        growth.Quantity{Name: "live heap, MiB", Noise: 0.25},
		goroutines:  growth.Quantity{Name: "goroutines"},
		descriptors: growth.Quantity{Name: "open files and sockets", Noise: 1},
		files:       growth.Quantity{Name: "files in the store", Noise: 1},
		disk:        growth.Quantity{Name: "store, MiB", Noise: 0.25},
	}
	token, err := run(time.Minute, "token", "create", "--bootstrap")
	mustDo(t, err)
	for i := range 3 {
		m := world.AddMachine(fmt.Sprint("node", i+1), netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)}))
		p := newProc(t, m.Name, m.IP.String()+":7400", "--bootstrap-expect", "3", "--support-duration", "1s",
			"--auto-compaction-retention", "10m")
		p.env = []string{m.Env(), "CAIRN_TOKEN=" + strings.TrimSpace(token)}
		c.machines[p], c.procs = m, append(c.procs, p)
	}
	for _, p := range c.procs {
		p.args = append(p.args, "--join", strings.Join(c.endpoints(), ","))
		p.start()
	}
	certs := t.TempDir()
	for _, command := range []string{"user add admin --role admin --out " + certs, "keyspace create data --sharded"} {
		c.eventually(time.Minute, func() error {
			_, err := run(time.Minute, append(strings.Fields(command), "--host", c.procs[0].store)...)
			return err
		})
	}
	c.tls, err = client.LoadTLS(certs)
	mustDo(t, err)
	c.admin, err = grpc.NewClient(c.procs[0].addr, grpc.WithTransportCredentials(credentials.NewTLS(c.tls)))
	mustDo(t, err)
	t.Cleanup(func() { _ = c.admin.Close() })
	c.key, err = pki.NewKey()
	mustDo(t, err)
	return c
}

// disturb injects one fault, and heals it. A simulated process leaves its memory in the heap when it ends, so a node
// restarts only while the run warms up. TestStoppedNodeLeavesNothingInTheHeap shows that a real one leaves none.
func (c *enduring) disturb(round int, warmsUp bool) {
	const length = 10 * time.Second
	p := c.procs[round%len(c.procs)]
	switch round % 4 {
	case 0:
		c.machines.cut(p, true)
		<-time.After(length)
		c.machines.cut(p, false)
	case 1:
		mustDo(c.t, p.cmd.Process.Signal(syscall.SIGSTOP))
		<-time.After(length)
		mustDo(c.t, p.cmd.Process.Signal(syscall.SIGCONT))
	case 2:
		c.machines[p].ResetConnections()
	case 3:
		if warmsUp && p == c.procs[len(c.procs)-1] {
			p.term()
			p.start()
		}
	}
}

// changeCluster creates a join token, replaces a keyspace, and moves the boundary between the two ranges of "data". It
// may be repeated after an error.
func (c *enduring) changeCluster(round int) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), 20*time.Second)
	defer cancel()
	admin, boundary := clusterpb.NewClusterClient(c.admin), fmt.Appendf(nil, "%05d/100", round)
	token := &clusterpb.CreateTokenRequest{TtlMicros: (2 * enduranceRound).Microseconds()}
	_, tokenErr := clusterpb.NewTrustClient(c.admin).CreateToken(ctx, token)
	name := fmt.Sprint("brief-", rand.Uint32())
	_, createErr := admin.CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: name})
	_, dropErr := admin.DropKeyspace(ctx, &clusterpb.DropKeyspaceRequest{Name: name})
	if err := errors.Join(tokenErr, createErr, dropErr); err != nil {
		return err
	}
	if round > 0 {
		if _, err := admin.MergeRange(ctx, &clusterpb.MergeRangeRequest{Keyspace: "data", Key: []byte{0}}); err != nil {
			return err
		}
	}
	_, err := admin.SplitRange(ctx, &clusterpb.SplitRangeRequest{Keyspace: "data", Key: boundary})
	return err
}

// serveClient lets a client with a new certificate write, watch and count new keys in both ranges. Its lease expires
// after it has left, which deletes the keys.
func (c *enduring) serveClient(round int) error {
	const transactions, valueBytes = 100, 3000
	ctx, cancel := context.WithTimeout(withKeyspace(c.t.Context(), "data"), 30*time.Second)
	defer cancel()
	cl, err := c.connect(ctx, c.procs[round%len(c.procs)])
	if err != nil {
		return err
	}
	defer cl.Close()
	lease, err := cl.Grant(ctx, 60)
	if err != nil {
		return err
	}
	prefix, value := fmt.Sprintf("%05d/", round), make([]byte, valueBytes)
	put := func(n int) clientv3.Op {
		_, _ = rand.NewChaCha8([32]byte{byte(n), byte(round)}).Read(value) // never fails
		return clientv3.OpPut(fmt.Sprintf("%s%03d", prefix, n), string(value), clientv3.WithLease(lease.ID))
	}
	var first int64
	for n := range transactions / 10 {
		var puts []clientv3.Op
		for i := range 10 {
			puts = append(puts, put(10*n+i), put(transactions+10*n+i))
		}
		resp, err := cl.Txn(ctx).Then(puts...).Commit()
		if err != nil {
			return err
		}
		if n == 0 {
			first = resp.Header.Revision
		}
	}
	if resp, err := cl.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithLimit(1)); err != nil {
		return err
	} else if resp.Count != 2*transactions {
		return fmt.Errorf("got %d keys, want only the %d of this round", resp.Count, 2*transactions)
	}
	events := 0
	for resp := range cl.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(first)) {
		events += len(resp.Events)
		if events >= 2*transactions {
			return nil
		}
	}
	return fmt.Errorf("the watch has ended after %d events", events)
}

// connect returns a client with a new certificate.
func (c *enduring) connect(ctx context.Context, p *proc) (*clientv3.Client, error) {
	public, err := x509.MarshalPKIXPublicKey(c.key.Public())
	if err != nil {
		return nil, err
	}
	issued, err := clusterpb.NewTrustClient(c.admin).IssueCertificate(ctx,
		&clusterpb.IssueCertificateRequest{User: "admin", PublicKey: public, TtlMicros: time.Hour.Microseconds()})
	if err != nil {
		return nil, err
	}
	own := []tls.Certificate{{Certificate: issued.Chain, PrivateKey: c.key}}
	return clientv3.New(clientv3.Config{
		Endpoints: []string{p.addr},
		TLS:       &tls.Config{RootCAs: c.tls.RootCAs, Certificates: own},
		Logger:    zap.NewNop(),
	})
}

func (c *enduring) measure(elapsed time.Duration) {
	at := elapsed.Seconds()
	for _, p := range c.procs {
		p.log.discard()
		goroutines, descriptors := c.machines[p].Usage()
		values := growth.Sample{&c.goroutines: float64(goroutines), &c.descriptors: float64(descriptors)}
		mustDo(c.t, filepath.WalkDir(p.store, func(_ string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || d.Name() == engine.ReserveFile { // the reserve has a fixed size
				return err
			}
			if info, err := d.Info(); err == nil { // otherwise, the node has just deleted the file
				values[&c.files]++
				values[&c.disk] += float64(info.Size()) / growth.MiB
			}
			return nil
		}))
		values.AddTo(p.name, at, false /* exempt */)
	}
	c.heap.Add("all nodes and the test", at, float64(world.LiveHeap())/growth.MiB)
}

func (c *enduring) saveHeapProfile(suffix string) {
	f, err := os.Create(enduranceReport + suffix + ".pprof")
	mustDo(c.t, err)
	mustDo(c.t, errors.Join(pprof.WriteHeapProfile(f), f.Close()))
}
