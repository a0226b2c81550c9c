package e2e

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
)

// The data of TestLargeReadsInSmallCgroups takes 200 MB. Its keys are k00000 to k19999.
const largeKeys, largeValueBytes = 20_000, 10_000

// largeReads sends requests with large responses through one client.
type largeReads struct {
	ctx    context.Context
	client *clientv3.Client
	addr   string // for HTTP
}

// No request, and no crowd of requests, makes the kernel kill a node that has 512 MiB.
func TestLargeReadsInSmallCgroups(t *testing.T) {
	addrs := freeAddrs(t, 4)
	c := startInSmallCgroups(t, addrs[:3])
	c.awaitOutput("exit 0", "policy set balance=off split_size=off")
	c.createSharded("large")
	ctx, cancel := context.WithTimeout(withKeyspace(t.Context(), "large"), 5*time.Minute)
	defer cancel()
	local := largeReads{ctx, c.client(), addrs[0]}
	first, err := local.client.Put(ctx, "first", "")
	mustDo(t, err)
	for i := 0; i < largeKeys; i += 100 {
		var puts []clientv3.Op
		for k := range 100 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("k%05d", i+k), randomValue(largeValueBytes)))
		}
		c.eventually(time.Minute, func() error { return local.do(clientv3.OpTxn(nil, puts, nil)) })
	}
	step := func(name string, f func() error) {
		began := time.Now()
		err := f()
		if dead := len(c.procs) - len(c.alive()); err != nil || dead > 0 {
			t.Fatalf("%s: got the error %v and %d dead nodes, want neither", name, err, dead)
		}
		t.Logf("%s: %.1f s, peak memory %v kB", name, time.Since(began).Seconds(), c.peakMemory())
	}
	step("too large", local.wantRefusals)
	step("sorted", local.readSorted)
	step("crowd", local.readInCrowd)
	step("HTTP", local.readOverHTTP)
	step("watches", func() error { return local.catchUp(first.Header.Revision) })
	step("snapshot", local.saveSnapshot)

	c.startInSmallCgroup(addrs[3], addrs[:3]) // gets no replica of the keyspace
	c.awaitOutput(`(?s)(active.*){4}`, "status")
	remote := largeReads{ctx, c.client(addrs[3]), addrs[3]}
	step("too large, forwarded", remote.wantRefusals)
	step("crowd, forwarded", remote.readInCrowd)
	for k := 500; k < largeKeys; k += 2000 { // each range alone fits into a response
		c.splitAt("large", fmt.Sprintf("k%05d", k))
	}
	step("too large, several ranges", local.wantRefusals)
	step("too large, several remote ranges", remote.wantRefusals)
	step("sorted, several ranges", remote.readSorted)
	if got := metrics(t, c.procs[3])["cairn_responses_refused_total"]; got != 6 {
		t.Errorf("the last node counts %v refusals, want 6: one for each request, which no client retries", got)
	}
}

// startInSmallCgroups starts a cluster whose nodes have 512 MiB each.
func startInSmallCgroups(t *testing.T, addrs []string) *cluster {
	c := &cluster{t: t}
	for _, addr := range addrs {
		c.startInSmallCgroup(addr, addrs, "--bootstrap-expect", fmt.Sprint(len(addrs)))
	}
	c.waitReplicated(len(addrs))
	return c
}

func (c *cluster) startInSmallCgroup(addr string, join []string, flags ...string) {
	group := memoryCgroup(c.t, 512<<20)
	flags = append(flags, "--join", strings.Join(join, ","))
	p := newProc(c.t, fmt.Sprint("node", len(c.procs)+1), addr, flags...)
	p.args = append([]string{"-ec", `echo $$ >"$0/cgroup.procs"; exec "$@"`, group, p.exe}, p.args...)
	p.exe = "sh"
	p.start()
	c.procs = append(c.procs, p)
}

// memoryCgroup returns the directory of a new cgroup with a memory limit.
func memoryCgroup(t *testing.T, bytes int) string {
	parent, file := "/sys/fs/cgroup", "memory.max"
	if own := regexp.MustCompile(`:memory:(.*)`).FindStringSubmatch(readText(t, "/proc/self/cgroup")); own != nil {
		parent, file = filepath.Join(parent, "memory", own[1]), "memory.limit_in_bytes"
	}
	group, err := os.MkdirTemp(parent, "cairn-test-")
	if err == nil {
		t.Cleanup(func() { eventually(t, time.Minute, func() error { return os.Remove(group) }) })
		err = os.WriteFile(filepath.Join(group, file), fmt.Append(nil, bytes), 0)
	}
	if err != nil {
		t.Skipf("SKIPPED: this test needs root, and the memory controller of cgroups: %v", err)
	}
	return group
}

// randomValue returns a value that cannot be compressed.
func randomValue(bytes int) string {
	value := make([]byte, bytes)
	rand.Read(value)
	return string(value)
}

func (c *cluster) peakMemory() (kilobytes []string) {
	for _, p := range c.procs {
		_, rest, _ := strings.Cut(readText(c.t, fmt.Sprintf("/proc/%d/status", p.cmd.Process.Pid)), "VmHWM:")
		kilobytes = append(kilobytes, strings.Fields(rest)[0])
	}
	return kilobytes
}

func (r largeReads) do(op clientv3.Op) error {
	_, err := r.client.Do(r.ctx, op)
	return err
}

func (r largeReads) wantRefusals() error {
	all := clientv3.OpGet("k", clientv3.WithPrefix())
	for i, op := range []clientv3.Op{
		all,
		clientv3.OpTxn(nil, []clientv3.Op{all}, nil),
		clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("refused", ""), all}, nil),
	} {
		if err := r.do(op); grpcstatus.Code(err) != codes.InvalidArgument {
			return fmt.Errorf("request %d: got %v, want InvalidArgument", i, err)
		}
	}
	if resp, err := r.client.Get(r.ctx, "refused"); err != nil || resp.Count != 0 {
		return fmt.Errorf("the key of a refused transaction: got %v and %v, want no key", resp, err)
	}
	return nil
}

func (r largeReads) readSorted() error {
	resp, err := r.client.Get(r.ctx, "k", clientv3.WithLastKey()...)
	if err == nil && (len(resp.Kvs) != 1 || string(resp.Kvs[0].Key) != "k19999" || resp.Count != largeKeys) {
		return fmt.Errorf("got %d of %d keys, want only the last key", len(resp.Kvs), resp.Count)
	}
	return err
}

// readInCrowd reads 10 MB in each of many concurrent requests, some of which also write.
func (r largeReads) readInCrowd() error {
	return inParallel(90, func(i int) error {
		ops := []clientv3.Op{clientv3.OpGet("k00", clientv3.WithPrefix())}
		if i%6 == 0 {
			ops = append(ops, clientv3.OpPut("written", ""))
		}
		resp, err := r.client.Txn(r.ctx).Then(ops...).Commit()
		if err != nil {
			return err
		}
		if got := len(resp.Responses[0].GetResponseRange().Kvs); got != 1000 {
			return fmt.Errorf("got %d keys, want 1000", got)
		}
		return nil
	})
}

func (r largeReads) readOverHTTP() error {
	return inParallel(30, func(i int) error {
		end, want := "azAwNQ==", http.StatusOK // k005
		if i == 0 {
			end, want = "bA==", http.StatusBadRequest // l
		}
		body := strings.NewReader(`{"key":"aw==","range_end":"` + end + `"}`)
		req, err := http.NewRequestWithContext(r.ctx, http.MethodPost, "http://"+r.addr+"/v3/kv/range", body)
		if err != nil {
			return err
		}
		req.Header.Set("Cairn-Keyspace", "large")
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return err
		}
		defer resp.Body.Close()
		if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != want {
			return fmt.Errorf("got status %d and %v, want %d", resp.StatusCode, err, want)
		}
		return nil
	})
}

// catchUp reads the whole history, on 200 streams.
func (r largeReads) catchUp(from int64) error {
	return inParallel(largeKeys/100, func(i int) error {
		watcher := clientv3.NewWatcher(r.client)
		defer watcher.Close()
		events := 0
		for resp := range watcher.Watch(r.ctx, fmt.Sprintf("k%03d", i), clientv3.WithPrefix(), clientv3.WithRev(from)) {
			events += len(resp.Events)
			if events >= 100 {
				return nil
			}
		}
		return fmt.Errorf("a watch ended after %d events, want 100", events)
	})
}

func (r largeReads) saveSnapshot() error {
	resp, err := r.client.SnapshotWithVersion(r.ctx)
	if err != nil {
		return err
	}
	defer resp.Snapshot.Close()
	_, err = io.Copy(io.Discard, resp.Snapshot)
	return err
}

func inParallel(n int, f func(i int) error) error {
	var group errgroup.Group
	for i := range n {
		group.Go(func() error { return f(i) })
	}
	return group.Wait()
}
