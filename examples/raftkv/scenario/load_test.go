//go:build servers && linux

package scenario

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"
	"golang.org/x/sync/errgroup"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/raftkv"
	"github.com/cairndb/cairn/internal/rig"
)

const (
	clients        = 8
	requestPause   = 50 * time.Millisecond
	requestTimeout = 3 * time.Second
)

// load runs clients, and records their history. They read and overwrite one register in each shard. They also write
// keys only once, because an overwrite could hide the loss of a write.
type load struct {
	kv        *raftkv.Client
	registers []string // by shard
	began     time.Time
	serial    atomic.Int64

	mu        sync.Mutex
	history   map[string][]porcupine.Operation // by key
	written   int                              // acknowledged writes
	ambiguous int
}

// request is the input of an operation. Its value is empty for a read.
type request struct{ key, value string }

func newLoad(c *cluster) *load {
	cl, err := client.New(client.Config{Endpoints: []string{c.nodeAddress(0), c.nodeAddress(1), c.nodeAddress(2)}})
	c.must(err)
	c.Cleanup(func() { c.must(cl.Close()) })
	routes, err := cl.ShardMap(c.Context(), group, "" /* cache */)
	c.must(err)
	c.Cleanup(routes.Close)
	l := &load{kv: raftkv.NewClient(routes), began: time.Now(), history: map[string][]porcupine.Operation{}}
	for i := 0; len(l.registers) < shards; i++ {
		if key := fmt.Sprint("register-", i); int(client.ShardOf(key, shards)) == len(l.registers) {
			l.registers = append(l.registers, key)
		}
	}
	return l
}

// run starts the clients. They end with ctx, or when stop is called.
func (l *load) run(ctx context.Context) (stop func()) {
	running, cancel := context.WithCancel(ctx)
	var all sync.WaitGroup
	for range clients {
		all.Go(func() {
			for rig.Sleep(running, requestPause) {
				_ = l.do(ctx, l.draw()) // the history has the outcome
			}
		})
	}
	return func() {
		cancel()
		all.Wait()
	}
}

func (l *load) draw() request {
	r := request{key: l.registers[rand.N(shards)]}
	switch rand.N(4) {
	case 0:
		r.value = l.newValue()
	case 1:
		r.value = l.newValue()
		r.key = "once-" + r.value
	}
	return r
}

func (l *load) newValue() string { return fmt.Sprint(l.serial.Add(1)) }

func (l *load) do(ctx context.Context, r request) (err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	op := porcupine.Operation{Input: r, Call: int64(time.Since(l.began))}
	if r.value == "" {
		op.Output, err = l.kv.Get(ctx, r.key)
	} else {
		err = l.kv.Put(ctx, r.key, r.value)
	}
	op.Return = int64(time.Since(l.began))
	_, isAmbiguous := errors.AsType[*client.Ambiguous](err)
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case r.value != "" && isAmbiguous:
		op.Return = math.MaxInt64
		l.ambiguous++
	case err != nil:
		return err
	case r.value != "":
		l.written++
	}
	l.history[r.key] = append(l.history[r.key], op)
	return err
}

// doAll repeats the request for each key until it has succeeded.
func (l *load) doAll(ctx context.Context, keys []string, value func() string) error {
	var all errgroup.Group
	all.SetLimit(2 * clients)
	for _, key := range keys {
		all.Go(func() error {
			return rig.Poll(ctx, patience, time.Second, func() error { return l.do(ctx, request{key, value()}) })
		})
	}
	return all.Wait()
}

// useEachShard reads and then writes the register of each shard.
func (l *load) useEachShard(ctx context.Context) error {
	return errors.Join(l.doAll(ctx, l.registers, noValue), l.doAll(ctx, l.registers, l.newValue))
}

func noValue() string { return "" }

// check reads each key that was ever used, and checks the whole history. The clients must have stopped.
func (l *load) check(c *cluster) {
	c.Helper()
	c.must(l.doAll(c.Context(), slices.Collect(maps.Keys(l.history)), noValue))
	register := porcupine.Model{
		Init: func() any { return "" },
		Step: func(state, input, output any) (bool, any) {
			if r := input.(request); r.value != "" {
				return true, r.value
			}
			return state == output, state
		},
	}
	operations := 0
	for key, history := range l.history {
		operations += len(history)
		if result := porcupine.CheckOperationsTimeout(register, history, patience); result != porcupine.Ok {
			c.Fatalf("history of key %s: got the result %s for\n%+v", key, result, history)
		}
	}
	c.Logf("linearizable: %d operations on %d keys, with %d acknowledged and %d ambiguous writes",
		operations, len(l.history), l.written, l.ambiguous)
}
