package elastic

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/cairndb/cairn/client"
	"github.com/cairndb/cairn/examples/shardkv"
)

const (
	// The keys are divided into slots. Each has its share of the values, and one small key that gets the requests.
	slots = 4096
	// A hot spot is hotSlots adjacent slots, about half of a shard, that get the fraction hotShare of all requests.
	hotSlots  = 64
	hotShare  = 0.8
	noHotSpot = -1
	// One in writeEvery requests is a write.
	writeEvery = 10
	// loadWindow is the time over which the requests of each node are counted.
	loadWindow = 3 * time.Second
	// requestTimeout is the time after which a request counts as failed.
	requestTimeout = 10 * time.Second
	// sendInterval is the interval at which the requests that are due are sent.
	sendInterval = 10 * time.Millisecond
)

type run struct {
	Config
	routes *client.ShardMap
	db     *shardkv.Client
	wg     sync.WaitGroup

	mu        sync.Mutex
	rate      float64 // requests per second
	hotSlot   int     // the first slot of the hot spot
	stored    [slots]int
	served    []served // the requests of the last loadWindow, oldest first
	known     []client.ShardRoute
	changedAt time.Time
	phase     Phase
	phases    []Phase
}

type served struct {
	at       time.Time
	endpoint string
}

func (r *run) locked(f func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	f()
}

func (r *run) values() int { return r.Bytes / r.ValueBytes }

func slotKey(slot int) string { return fmt.Sprintf("%04d", slot) }

// value returns the slot, key and content of value i. The content cannot be compressed.
func (r *run) value(i int) (slot int, key string, content []byte) {
	var seed [32]byte
	binary.BigEndian.PutUint64(seed[:], uint64(i))
	slot, content = i*slots/r.values(), make([]byte, r.ValueBytes)
	_, _ = rand.NewChaCha8(seed).Read(content) // never fails
	return slot, fmt.Sprintf("%s/%d", slotKey(slot), i), content
}

// addValue writes a value, and raises the load in proportion.
func (r *run) addValue(ctx context.Context, i int) {
	slot, key, content := r.value(i)
	r.request(ctx, key, func(ctx context.Context) error { return r.db.Put(ctx, key, content) })
	r.locked(func() {
		r.stored[slot] += len(content)
		r.rate += float64(r.Rate) / float64(r.values())
	})
}

// deleteValue checks that a value has survived all splits and moves, and deletes it.
func (r *run) deleteValue(ctx context.Context, i int) {
	slot, key, want := r.value(i)
	r.request(ctx, key, func(ctx context.Context) error {
		got, _, err := r.db.Get(ctx, key)
		if err == nil && !bytes.Equal(got, want) {
			return fmt.Errorf("got %d bytes that differ from the %d that were written", len(got), len(want))
		}
		return err
	})
	r.request(ctx, key, func(ctx context.Context) error { return r.db.Delete(ctx, key) })
	r.locked(func() { r.stored[slot] -= len(want) })
}

// sendRequests sends requests at r.rate, whether or not the earlier ones have returned. The multiples of the golden
// ratio choose the slots so evenly that a short window shows the real share of each node.
func (r *run) sendRequests(ctx context.Context) {
	for sent, due, last := 0, 0.0, time.Now(); sleep(ctx, sendInterval); {
		var hot int
		r.locked(func() { hot, due, last = r.hotSlot, due+r.rate*time.Since(last).Seconds(), time.Now() })
		for ; float64(sent) < due; sent++ {
			_, x := math.Modf(float64(sent) * math.Phi)
			slot := int(x * slots)
			if hot != noHotSpot && x < hotShare {
				slot = hot + int(x/hotShare*hotSlots)
			} else if hot != noHotSpot {
				slot = int((x - hotShare) / (1 - hotShare) * slots)
			}
			key, isWrite := slotKey(slot), sent%writeEvery == 0
			r.wg.Go(func() {
				r.request(ctx, key, func(ctx context.Context) error {
					if isWrite {
						return r.db.Put(ctx, key, nil /* value */)
					}
					_, _, err := r.db.Get(ctx, key)
					return err
				})
			})
		}
	}
}

// request makes one call, and records its outcome and the node that has served it.
func (r *run) request(ctx context.Context, key string, call func(context.Context) error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	start := time.Now()
	err := call(ctx)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.phase.Requests++
	if err != nil {
		r.phase.Errors = append(r.phase.Errors, fmt.Errorf("%s: key %s: %w", start.Format(time.StampMilli), key, err))
		return
	}
	r.served = append(r.served, served{time.Now(), r.routes.Find(key).Leader.Endpoint})
}

// loadSkew returns Phase.LoadSkew. r.mu is held.
func (r *run) loadSkew() float64 {
	for len(r.served) > 0 && time.Since(r.served[0].at) > loadWindow {
		r.served = r.served[1:]
	}
	byNode := map[string]int{}
	for _, s := range r.served {
		byNode[s.endpoint]++
	}
	return r.skew(byNode)
}

// bytesSkew returns Phase.BytesSkew. r.mu is held.
func (r *run) bytesSkew() float64 {
	byNode := map[string]int{}
	for slot, n := range r.stored {
		for _, c := range r.routes.Find(slotKey(slot)).Copies {
			byNode[c.Endpoint] += n
		}
	}
	return r.skew(byNode)
}

// skew returns the highest figure divided by the mean of all nodes, or NaN if all are 0.
func (r *run) skew(byNode map[string]int) float64 {
	most, total := 0, 0
	for _, n := range byNode {
		most, total = max(most, n), total+n
	}
	return float64(most*r.Nodes) / float64(total)
}
