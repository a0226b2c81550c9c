package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
)

const (
	loadClients = 32

	// A load with a hot spot sends hotShare of its writes to hotUsers consecutive users.
	allUsers = 10_000
	hotUsers = 400
	hotShare = 0.9
	// hotSpotRate is the number of writes per second of such a load. A small machine can sustain it.
	hotSpotRate = 400
)

// keyChooser returns the key of a client's nth write. It may wait, to limit the rate.
type keyChooser func(client, n int) string

func evenKeys(client, n int) string { return fmt.Sprintf("load/%d/%d", client, n%1000) }

// hotSpotKeys returns keys with a hot spot that moves after each period.
func hotSpotKeys(ctx context.Context, period time.Duration) keyChooser {
	const interval = time.Second * loadClients / hotSpotRate // between two writes of one client
	start, spots := time.Now(), []int{2000, 7000, 4500}
	return func(int, int) string {
		select {
		case <-time.After(interval - time.Since(start)%interval):
		case <-ctx.Done():
		}
		user := rand.N(allUsers)
		if rand.Float64() < hotShare {
			user = spots[int(time.Since(start)/period)%len(spots)] + rand.N(hotUsers)
		}
		return fmt.Sprintf("user/%04d", user)
	}
}

// load writes with a few clients until ctx ends, or for a duration if that is not 0. Unless hot is 0, the keys have a
// hot spot that moves after that time.
func load(ctx context.Context, kv *shardkv.Client, hot, duration time.Duration) error {
	nextKey := evenKeys
	if hot > 0 {
		nextKey = hotSpotKeys(ctx, hot)
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if duration > 0 {
		defer time.AfterFunc(duration, stop).Stop()
	}
	var mu sync.Mutex
	var writes, failed int
	var longest time.Duration
	var wg sync.WaitGroup
	for i := range loadClients {
		wg.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				key := nextKey(i, n)
				start := time.Now()
				err := kv.Put(ctx, key, []byte(start.String()))
				mu.Lock()
				writes++
				longest = max(longest, time.Since(start))
				if err != nil && ctx.Err() == nil {
					failed++
				}
				mu.Unlock()
			}
		})
	}
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-tick.C:
			mu.Lock()
			fmt.Printf("%s  %6d writes/s  longest wait %6s  unknown outcome %d\n",
				time.Now().Format(time.TimeOnly), writes, longest.Round(time.Millisecond), failed)
			writes, failed, longest = 0, 0, 0
			mu.Unlock()
		case <-ctx.Done():
		}
	}
	wg.Wait()
	return nil
}
