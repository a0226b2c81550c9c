package e2e

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/agent"
)

// cutPause is the longest time that a write may take during a split or merge.
const cutPause = 100 * time.Millisecond

// resharded is a cluster with the partitioned group orders. Its databases are agents in the test's process, so that a
// test can make their calls fail.
type resharded struct {
	*cluster
	storages []*faultyStorage // of db1, db2, …
	routes   *client.ShardMap
	kv       *shardkv.Client
	acked    []string // the keys of all acknowledged writes
}

// faultyStorage is the sample database with a replaceable fault.
type faultyStorage struct {
	*auditedStorage
	endpoint string
	fault    atomic.Pointer[storageFault]
	cuts     atomic.Int64 // successful calls of Cut
}

// storageFault changes some methods of a storage.
type storageFault struct {
	method string                      // several are separated by spaces
	before func(context.Context) error // an error replaces the call
	key    string                      // replaces the result of SplitKey
	// queueTime imitates a database whose writes reach the log up to this long after their check of the lease.
	queueTime time.Duration
}

func (s *faultyStorage) inject(ctx context.Context, method string) error {
	if f := s.fault.Load(); f != nil && slices.Contains(strings.Fields(f.method), method) {
		return f.before(ctx)
	}
	return nil
}

func (s *faultyStorage) SplitKey(ctx context.Context, id shard.ID, byLoad bool) ([]byte, error) {
	if f := s.fault.Load(); f != nil && f.key != "" {
		return []byte(f.key), nil
	}
	if err := s.inject(ctx, "SplitKey"); err != nil {
		return nil, err
	}
	return s.DB.SplitKey(ctx, id, byLoad)
}

func (s *faultyStorage) PrepareCut(ctx context.Context, c shard.Cut) error {
	if err := s.inject(ctx, "PrepareCut"); err != nil {
		return err
	}
	return s.DB.PrepareCut(ctx, c)
}

func (s *faultyStorage) Yield(
	ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member,
) (shard.Position, error) {
	if err := s.inject(ctx, "Yield"); err != nil {
		return shard.Position{}, err
	}
	return s.DB.Yield(ctx, id, e, to)
}

func (s *faultyStorage) Lead(ctx context.Context, c shard.Copy) error {
	var checkedAt atomic.Int64
	leads := c.Leads
	c.Leads = func() bool {
		if leads() {
			checkedAt.Store(time.Now().UnixNano())
			return true
		}
		f := s.fault.Load()
		return f != nil && time.Since(time.Unix(0, checkedAt.Load())) < f.queueTime
	}
	return s.DB.Lead(ctx, c)
}

func (s *faultyStorage) Fence(ctx context.Context, id shard.ID, e shard.Epoch) (shard.Held, error) {
	if err := s.inject(ctx, "Fence"); err != nil {
		return shard.Held{}, err
	}
	return s.auditedStorage.Fence(ctx, id, e)
}

func (s *faultyStorage) Follow(ctx context.Context, c shard.Copy) error {
	if err := s.inject(ctx, "Follow"); err != nil {
		return err
	}
	return s.auditedStorage.Follow(ctx, c)
}

func (s *faultyStorage) Cut(ctx context.Context, c shard.Cut) error {
	err := s.inject(ctx, "Cut")
	if err == nil {
		err = s.auditedStorage.Cut(ctx, c)
	}
	if err == nil {
		s.cuts.Add(1)
	}
	return err
}

// startPartitioned starts the nodes db1, db2, …, and creates the group with the given flags. Nothing moves or splits
// automatically. It writes some keys, which start with the letters a to z.
func startPartitioned(t *testing.T, nodes int, flags string) *resharded {
	c, addrs, sockets := &resharded{cluster: &cluster{t: t}}, freeAddrs(t, 2*nodes), shortDir(t)
	for i, addr := range addrs[:nodes] {
		name, endpoint := fmt.Sprint("db", i+1), addrs[nodes+i]
		socket := filepath.Join(sockets, name)
		c.storages = append(c.storages, serveFaultyStorage(t, socket, endpoint))
		p := newProc(t, name, addr, "--name", name, "--join", strings.Join(addrs[:nodes], ","),
			"--bootstrap-expect", fmt.Sprint(nodes), "--locality", "zone="+name,
			"--agent", "group=orders,socket="+socket+",endpoint="+endpoint)
		p.start()
		c.procs = append(c.procs, p)
	}
	c.waitReplicated(3)
	c.awaitOutput(fmt.Sprintf(`(?s)(active.*){%d}`, nodes), "node ls")
	c.must("policy set balance=off")
	c.must("shard-group create orders --wait " + flags)
	c.reconnect()
	c.wantAllKeys()
	return c
}

// reconnect gives the test a new client of the database.
func (c *resharded) reconnect() {
	routes, err := c.cairnClient(client.Config{}).ShardMap(c.t.Context(), "orders", "")
	mustDo(c.t, err)
	kv := shardkv.NewClient(routes)
	c.t.Cleanup(func() { kv.Close(); routes.Close() })
	c.routes, c.kv = routes, kv
}

func serveFaultyStorage(t *testing.T, socket, endpoint string) *faultyStorage {
	db, err := shardkv.Open(dataDir(t))
	mustDo(t, err)
	l, err := net.Listen("tcp", endpoint)
	mustDo(t, err)
	go db.Serve(l)
	s, served := &faultyStorage{endpoint: endpoint, auditedStorage: &auditedStorage{DB: db, t: t}}, make(chan error)
	ctx, stop := context.WithCancel(context.Background())
	go func() { served <- agent.Serve(ctx, socket, s) }()
	t.Cleanup(func() {
		stop()
		<-served
		mustDo(t, db.Close())
	})
	return s
}

// must runs a command, and ends the test unless it succeeds.
func (c *cluster) must(command string) {
	c.t.Helper()
	if err := c.output("exit 0$", command); err != nil {
		c.t.Fatalf("%v\n%s", err, c.cairn("events", "--all", "--group", "orders"))
	}
}

// shardOf returns the name of the shard that owns a key.
func (c *resharded) shardOf(key string) string {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	_, _, err := c.kv.Get(ctx, key) // updates the map
	mustDo(c.t, err)
	return fmt.Sprint("orders/", c.routes.Find(key).ID)
}

// writeKey writes a new key.
func (c *resharded) writeKey() error {
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	key := fmt.Sprintf("%c%d", 'a'+len(c.acked)*7%26, len(c.acked))
	err := c.kv.Put(ctx, key, []byte(key))
	if err == nil {
		c.acked = append(c.acked, key)
	}
	return err
}

// whileWriting runs f while a client writes, and returns the duration of the slowest write. No write may fail.
func (c *resharded) whileWriting(f func()) (slowest time.Duration) {
	ctx, stop := context.WithCancel(c.t.Context())
	done := make(chan struct{})
	defer func() { stop(); <-done }()
	go func() {
		defer close(done)
		for began := time.Now(); ctx.Err() == nil; <-time.After(max(time.Millisecond, time.Since(began)/50)) {
			start := time.Now()
			if err := c.writeKey(); err != nil {
				c.t.Errorf("a write has failed: %v", err)
			}
			slowest = max(slowest, time.Since(start))
		}
	}()
	f()
	return
}

// wantAllKeys checks that keys with all letters can be written, and that a scan returns each acknowledged key once.
func (c *resharded) wantAllKeys() {
	c.t.Helper()
	for range 26 {
		c.eventually(time.Minute, c.writeKey)
	}
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	var got []string
	for item, err := range c.kv.Scan(ctx, "", "") {
		mustDo(c.t, err)
		got = append(got, string(item.Key))
	}
	slices.Sort(got)
	if !slices.Equal(got, slices.Sorted(slices.Values(c.acked))) {
		c.t.Fatalf("a scan returns %d keys, want the %d that were acknowledged", len(got), len(c.acked))
	}
}

// awaitCuts waits until the storages have cut that many copies in total.
func (c *resharded) awaitCuts(want int) {
	c.t.Helper()
	c.eventually(10*time.Second, func() error {
		cuts := 0
		for _, s := range c.storages {
			cuts += int(s.cuts.Load())
		}
		if cuts != want {
			return fmt.Errorf("got %d calls of Cut, want %d", cuts, want)
		}
		return nil
	})
}

// splitAndMerge splits orders/0 twice, and merges it again, under load. All of its copies must be cut in place.
func (c *resharded) splitAndMerge(copies int) {
	c.wantOutput("(?s)would start.*exit 0", "shard split orders/0 --dry-run")
	for i, command := range []string{"split orders/0", "split orders/2", "merge orders/1", "merge orders/5"} {
		wantWithin(c.t, command, c.whileWriting(func() { c.must("shard " + command + " --wait") }), cutPause)
		c.wantAllKeys()
		c.awaitCuts((i + 1) * copies)
	}
	c.wantOutput(`(?s)split at \S+ into orders/1 and orders/2: requested by an operator.*successor of orders/0.*`+
		`merged orders/1 and orders/3 into orders/5`, "events --all --shard orders/1")
	c.wantOutput(`^[^/]*$`, "events --kind possible-loss")
	c.awaitOutput("exit 0", "debug check")
}

func TestReshardByKey(t *testing.T) { startPartitioned(t, 3, "--partition key").splitAndMerge(3) }

func TestReshardAsyncByHash(t *testing.T) {
	startPartitioned(t, 3, "--partition hash --shards 1 --replication async").splitAndMerge(3)
}

func TestReshardWithWitness(t *testing.T) {
	startPartitioned(t, 3, "--partition key replicas=2 witnesses=1").splitAndMerge(2)
}

func TestReshardSingleVoterWithObserver(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key replicas=1 observers=1")
	c.awaitOutput("observer +caught up", "shard show orders/0")
	c.splitAndMerge(2)
}

// The end of the lease does not stop the writes that have already checked it. Only Yield does.
func TestReshardIncludesWritesInFlight(t *testing.T) {
	c := startPartitioned(t, 3, "--partition key")
	for _, s := range c.storages {
		s.fault.Store(&storageFault{queueTime: 50 * time.Millisecond})
	}
	ctx, stop := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	for _, key := range c.acked[:8] {
		writers.Go(func() {
			for c.kv.Put(ctx, key, nil) == nil {
			}
			if ctx.Err() == nil {
				t.Errorf("a write of %s has failed", key)
			}
		})
	}
	for i, command := range []string{"split orders/0", "merge orders/1", "split orders/3", "merge orders/4"} {
		c.must("shard " + command + " --wait --timeout 10s")
		c.awaitCuts((i + 1) * 3)
	}
	c.wantAllKeys()
}
