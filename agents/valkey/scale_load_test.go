//go:build servers

package valkey_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	goredis "github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"

	"github.com/cairndb/cairn/internal/rig"
)

const (
	// scaleValueBytes lets a value and its header fill one of the allocator's blocks of 4 KiB.
	scaleValueBytes = 4000
	// scaleWriteInterval is the pause of each shard's writer, and so the resolution of the measured pauses.
	scaleWriteInterval = 50 * time.Millisecond
	// longPause is the time between two confirmed writes from which a shard counts as being without writes.
	longPause = 500 * time.Millisecond
)

// scaleLoad uses go-redis's cluster client. For each shard, a writer adds one number after the other to a set, and
// sends WAIT 1 on the same connection. A further writer replaces values of the dataset, so that forks cost memory.
type scaleLoad struct {
	cluster *cluster
	client  *goredis.ClusterClient
	value   []byte
	stop    func()

	mu      sync.Mutex // guards the fields of the writers
	writers []*shardWriter
}

type shardWriter struct {
	key          string
	acknowledged []int // without a confirmation
	confirmed    []int
	confirmedAt  time.Time
	// These fields describe the time since the previous call of takePauses.
	longest, paused time.Duration
}

// losses counts the writes that the cluster lacks at the end.
type losses struct{ confirmed, ofConfirmed, unconfirmed, ofUnconfirmed int }

func (l losses) String() string {
	return fmt.Sprintf("lost %d of %d confirmed writes, and %d of %d that only the primary had acknowledged",
		l.confirmed, l.ofConfirmed, l.unconfirmed, l.ofUnconfirmed)
}

func newScaleLoad(c *cluster, seeds []string) *scaleLoad {
	l := &scaleLoad{cluster: c, value: make([]byte, scaleValueBytes)}
	_, _ = rand.Read(l.value) // it never fails
	logging.Disable()         // it would report each attempt to reach the dead machine
	l.client = goredis.NewClusterClient(&goredis.ClusterOptions{
		Addrs:         seeds,
		Password:      password,
		DialTimeout:   500 * time.Millisecond,
		DialerRetries: 1,
		ReadTimeout:   time.Second,
	})
	c.T.Cleanup(func() { _ = l.client.Close() })
	return l
}

// fill writes the dataset, and finds a key for the writer of each shard.
func (l *scaleLoad) fill() {
	const batch = 1024
	c := l.cluster
	for first := 0; first < datasetKeys(); first += batch {
		c.Await("a part of the dataset", func() error {
			_, err := l.client.Pipelined(c.Context(), func(p goredis.Pipeliner) error {
				for i := first; i < min(first+batch, datasetKeys()); i++ {
					p.Set(c.Context(), datasetKey(i), l.value, 0 /* expiration */)
				}
				return nil
			})
			return err
		})
	}
	shards, err := l.client.ClusterShards(c.Context()).Result()
	c.Must(err)
	var slots []goredis.SlotRange
	for _, s := range shards {
		slots = append(slots, s.Slots...)
	}
	for i := 0; len(slots) > 0; i++ {
		key := fmt.Sprint("numbers:", i)
		slot, err := l.client.ClusterKeySlot(c.Context(), key).Result()
		c.Must(err)
		owns := func(s goredis.SlotRange) bool { return s.Start <= slot && slot <= s.End }
		if slices.ContainsFunc(slots, owns) {
			slots = slices.DeleteFunc(slots, owns)
			l.writers = append(l.writers, &shardWriter{key: key})
		}
	}
	if len(l.writers) != *scaleShards {
		c.Fatalf("got %d ranges of slots, want %d", len(l.writers), *scaleShards)
	}
}

func (l *scaleLoad) start() {
	ctx, cancel := context.WithCancel(l.cluster.Context())
	var done sync.WaitGroup
	l.stop = func() {
		cancel()
		done.Wait()
	}
	l.cluster.T.Cleanup(l.stop)
	for _, w := range l.writers {
		w.confirmedAt = time.Now()
		done.Go(func() {
			for n := 0; rig.Sleep(ctx, scaleWriteInterval); n++ {
				if err := l.write(ctx, w, n); err != nil {
					l.client.ReloadState(ctx)
				}
			}
		})
	}
	done.Go(func() {
		for rig.Sleep(ctx, 5*time.Millisecond) {
			l.client.Set(ctx, datasetKey(mathrand.N(datasetKeys())), l.value, 0 /* expiration */) // it may fail
		}
	})
}

// write asks the client for the primary, because WAIT has no key by which the client could route it.
func (l *scaleLoad) write(ctx context.Context, w *shardWriter, n int) error {
	primary, err := l.client.MasterForKey(ctx, w.key)
	if err != nil {
		return err
	}
	pipeline := primary.Pipeline()
	added := pipeline.SAdd(ctx, w.key, n)
	waited := pipeline.Do(ctx, "WAIT", 1, 500)
	_, err = pipeline.Exec(ctx)
	replicas, _ := waited.Int() // 0 after an error
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case added.Err() == nil && replicas > 0:
		pause := time.Since(w.confirmedAt)
		w.longest = max(w.longest, pause)
		if pause >= longPause {
			w.paused += pause
		}
		w.confirmedAt = time.Now()
		w.confirmed = append(w.confirmed, n)
	case added.Val() == 1:
		w.acknowledged = append(w.acknowledged, n)
	}
	return err
}

// awaitProgress waits until each shard has confirmed a further write.
func (l *scaleLoad) awaitProgress() {
	start := time.Now()
	l.cluster.Await("a confirmed write to each shard", func() error {
		l.mu.Lock()
		defer l.mu.Unlock()
		if slices.ContainsFunc(l.writers, func(w *shardWriter) bool { return w.confirmedAt.Before(start) }) {
			return errors.New("a shard has confirmed none")
		}
		return nil
	})
}

// takePauses describes the times without confirmed writes since its previous call.
func (l *scaleLoad) takePauses() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	var longest, sum time.Duration
	var affected int
	for _, w := range l.writers {
		longest = max(longest, w.longest)
		sum += w.paused
		if w.paused > 0 {
			affected++
		}
		w.longest, w.paused = 0, 0
	}
	return fmt.Sprintf("the longest pause of a shard was %.1f s; %d shards had pauses of %s or more, %.1f s in all",
		longest.Seconds(), affected, longPause, sum.Seconds())
}

// verify stops the load, and counts the lost writes. It fails the test if a key of the dataset is missing.
func (l *scaleLoad) verify() (lost losses) {
	c := l.cluster
	l.stop()
	for _, w := range l.writers {
		var members map[string]struct{}
		c.Await("the set "+w.key, func() (err error) {
			members, err = l.client.SMembersMap(c.Context(), w.key).Result()
			return err
		})
		countMissing := func(numbers []int) (missing int) {
			for _, n := range numbers {
				if _, found := members[strconv.Itoa(n)]; !found {
					missing++
				}
			}
			return missing
		}
		lost.confirmed += countMissing(w.confirmed)
		lost.ofConfirmed += len(w.confirmed)
		lost.unconfirmed += countMissing(w.acknowledged)
		lost.ofUnconfirmed += len(w.acknowledged)
	}
	keys, err := l.client.DBSize(c.Context()).Result()
	if want := int64(datasetKeys() + len(l.writers)); err != nil || keys != want {
		c.Errorf("got %d keys and the error %v, want %d keys", keys, err, want)
	}
	return lost
}

func datasetKeys() int { return int(*scaleMiB << 20 / 4096) }

func datasetKey(i int) string { return "value:" + strconv.Itoa(i) }
