package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// keyspaceCtx returns a context whose requests go to a keyspace.
func keyspaceCtx(t *testing.T, keyspace string) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 60*time.Second)
	t.Cleanup(cancel)
	return withKeyspace(ctx, keyspace)
}

func withKeyspace(ctx context.Context, keyspace string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "cairn-keyspace", keyspace)
}

// startKeyspaces starts a cluster with the sharded keyspace "shards", which is split at g and p. bound contains an
// address for each node at which the node serves that keyspace.
func startKeyspaces(t *testing.T) (c *cluster, bound []string) {
	addrs := freeAddrs(t, 6)
	addrs, bound = addrs[:3], addrs[3:]
	c = &cluster{t: t}
	for i, a := range addrs {
		c.procs = append(c.procs, newProc(t, fmt.Sprintf("node%d", i+1), a,
			"--join", strings.Join(addrs, ","), "--bootstrap-expect", "3",
			"--listen-keyspace", "shards="+bound[i]))
	}
	for _, p := range c.procs {
		p.start()
	}
	c.waitReplicated(3)
	c.cairn("keyspace", "create", "shards", "--sharded")
	c.cairn("range", "split", "--keyspace", "shards", "--key", "g")
	c.cairn("range", "split", "--keyspace", "shards", "--key", "p")
	return c, bound
}

// cairn runs a command against the first running node, and fails the test if the command fails.
func (c *cluster) cairn(args ...string) string {
	c.t.Helper()
	out, err := c.try(args...)
	if err != nil {
		c.t.Fatal(err)
	}
	return out
}

func (c *cluster) try(args ...string) (string, error) {
	return run(60*time.Second, append(args, "--host", c.alive()[0].addr)...)
}

// wantError runs a command that must fail with an error that contains the given text.
func (c *cluster) wantError(says string, args ...string) {
	c.t.Helper()
	out, err := c.try(args...)
	if err == nil || !strings.Contains(err.Error(), says) {
		c.t.Errorf("cairn %s: %q, %v; want %q", strings.Join(args, " "), out, err, says)
	}
}

// startKeys returns the start keys of a keyspace's ranges, according to the index.
func (c *cluster) startKeys(keyspace string) (starts []string) {
	c.t.Helper()
	var list []struct {
		Start string `json:"start"`
	}
	if err := json.Unmarshal([]byte(c.cairn("range", "ls", "--keyspace", keyspace, "-o", "json")), &list); err != nil {
		c.t.Fatal(err)
	}
	for _, r := range list {
		starts = append(starts, r.Start)
	}
	return starts
}

// An unmodified etcd client can use a sharded keyspace like a single range, through any node. It selects the keyspace
// by gRPC metadata or by the address.
func TestShardedKeyspace(t *testing.T) {
	c, bound := startKeyspaces(t)
	cl, ctx := c.client(), keyspaceCtx(t, "shards")
	keys := []string{"a", "f", "g", "m", "p", "z"}
	for _, k := range keys {
		if _, err := cl.Put(ctx, k, "value of "+k); err != nil {
			t.Fatal(err)
		}
	}
	for i, p := range c.procs {
		byName, byAddress := c.client(p.addr), c.client(bound[i])
		for how, get := range map[string]func(...clientv3.OpOption) (*clientv3.GetResponse, error){
			"metadata": func(o ...clientv3.OpOption) (*clientv3.GetResponse, error) {
				return byName.Get(ctx, "", o...)
			},
			"address": func(o ...clientv3.OpOption) (*clientv3.GetResponse, error) {
				return byAddress.Get(t.Context(), "", o...)
			},
		} {
			all, err := get(clientv3.WithPrefix())
			if err != nil || all.Count != 6 || len(all.Kvs) != 6 || string(all.Kvs[2].Value) != "value of g" {
				t.Fatalf("%s, by %s: %v, %v", p.name, how, all, err)
			}
			last, err := get(clientv3.WithPrefix(), clientv3.WithLimit(2),
				clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend))
			if err != nil || len(last.Kvs) != 2 || string(last.Kvs[1].Key) != "p" || !last.More || last.Count != 6 {
				t.Errorf("%s, by %s: the last two: %v, %v", p.name, how, last, err)
			}
			then, err := get(clientv3.WithPrefix(), clientv3.WithRev(all.Header.Revision))
			if err != nil || len(then.Kvs) != 6 {
				t.Errorf("%s, by %s, at revision %d: %v, %v", p.name, how, all.Header.Revision, then, err)
			}
		}
		if other, err := c.client(p.addr).Get(t.Context(), "", clientv3.WithPrefix()); err != nil || other.Count != 0 {
			t.Errorf("%s: default has %v, %v", p.name, other, err)
		}
	}
	txn, err := cl.Txn(ctx).If(clientv3.Compare(clientv3.Value("g"), "=", "value of g")).
		Then(clientv3.OpPut("m", "new")).Commit()
	if err != nil || !txn.Succeeded {
		t.Errorf("a transaction in one range: %v, %v", txn, err)
	}
	txn, err = cl.Txn(ctx).If(clientv3.Compare(clientv3.Value("m"), "=", "new")).Then(clientv3.OpPut("a", "x"),
		clientv3.OpGet("", clientv3.WithPrefix())).Commit()
	if err != nil || !txn.Succeeded || txn.Responses[1].GetResponseRange().Count != 6 ||
		txn.Responses[1].GetResponseRange().Kvs[0].ModRevision != txn.Header.Revision {
		t.Errorf("a transaction over ranges: %v, %v", txn, err)
	}
	c.badKeyspaces(cl)
}

// badKeyspaces sends invalid requests. Each must be refused with a reason, and must change nothing.
func (c *cluster) badKeyspaces(cl *clientv3.Client) {
	t := c.t
	c.wantError("use a lower-case letter", "keyspace", "create", "Shards", "--sharded")
	c.wantError("keyspace sys is built in", "keyspace", "create", "sys", "--sharded")
	c.wantError("already", "keyspace", "create", "shards", "--sharded")
	c.wantError("already", "keyspace", "create", "shards", "--single")
	c.wantError("keyspace nope does not exist", "keyspace", "drop", "nope", "--yes-delete-all-of", "nope")
	c.wantError("cannot be created or dropped", "keyspace", "drop", "default", "--yes-delete-all-of", "default")
	c.wantError("confirm with", "keyspace", "drop", "shards", "--yes-delete-all-of", "shard")
	c.wantError("keyspace nope does not exist", "range", "ls", "--keyspace", "nope")
	c.wantError("keyspace nope does not exist", "range", "split", "--keyspace", "nope", "--key", "k")
	c.wantError("always has a single range", "range", "split", "--keyspace", "default", "--key", "k")
	c.wantError("starts at", "range", "split", "--keyspace", "shards", "--key", "g")
	c.wantError("missing split key", "range", "split", "--keyspace", "shards", "--key", "")
	c.wantError("no range r999", "range", "show", "r999")
	c.wantError("invalid range ID", "range", "show", "x")
	c.wantError("keyspace nope does not exist", "debug", "check", "--keyspace", "nope")
	if _, err := cl.Put(keyspaceCtx(t, "sys"), "a", "b"); err == nil ||
		!strings.Contains(err.Error(), "keyspace sys is internal") {
		t.Errorf("a write to sys: %v", err)
	}
	if out := c.want(c.procs[0], "debug", "records", "keyspace"); !strings.Contains(out, `keyspace/shards`) ||
		!strings.Contains(out, `"name":"shards"`) {
		t.Errorf("the records of the keyspaces: %s", out)
	}
	if _, err := cl.Get(keyspaceCtx(t, "nope"), "a"); grpcstatus.Code(unwrap(err)) != codes.NotFound &&
		(err == nil || !strings.Contains(err.Error(), "keyspace nope does not exist")) {
		t.Errorf("a request to a keyspace that there is not: %v", err)
	}
	if got := strings.Join(c.startKeys("shards"), ","); got != ",g,p" {
		t.Errorf("the ranges begin at %s", got)
	}
	// Split at the same key through several nodes at once. One split succeeds, and the others report the existing
	// boundary.
	var wg sync.WaitGroup
	errs := make([]error, 6)
	for i := range errs {
		wg.Go(func() {
			_, errs[i] = run(60*time.Second, "range", "split", "--keyspace", "shards",
				"--key", "k", "--host", c.procs[i%3].addr)
		})
	}
	wg.Wait()
	won := 0
	for _, err := range errs {
		if err == nil {
			won++
		} else if !strings.Contains(err.Error(), `already starts at "k"`) {
			t.Errorf("a split that came second: %v", err)
		}
	}
	if won != 1 {
		t.Errorf("%d of six splits at one key were made", won)
	}
	c.eventually(10*time.Second, func() error {
		if got := strings.Join(c.startKeys("shards"), ","); got != ",g,k,p" {
			return fmt.Errorf("the ranges begin at %s", got)
		}
		return nil
	})
}
