package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
)

const (
	verifyRate    = 200 // writes per second; two cores sustain that beside nine nodes
	verifyWriters = 12
	keysPerWriter = 200
	// requestTimeout is just above the time of a failover. A write that was on its way to a leader when that was cut
	// off waits until its deadline, because the router must not repeat it.
	requestTimeout = 2 * time.Second
	// scanTimeout limits an attempt to read all keys, which takes a request for each shard.
	scanTimeout = 10 * time.Second
	// attemptPause keeps a request that fails at once from using a whole core.
	attemptPause = 10 * time.Millisecond
)

// verifier is a load that checks the database. Each key has one writer, which writes the versions 1, 2, 3 and so on.
// The writer reads a key before it overwrites it, and a report reads all keys. So every acknowledged write is read.
type verifier struct {
	kv     *shardkv.Client
	prefix string // of all keys; it differs between runs

	// Writers hold writing for reading until their write is acknowledged, so that a report includes the whole pause.
	writing sync.RWMutex

	mu      sync.Mutex
	keys    map[string]history
	lost    map[write]bool // the losses that were counted already
	pending report
}

// report describes the time since the previous report.
type report struct {
	Acknowledged int           `json:"acknowledged"`
	Failed       int           `json:"failed"` // requests that ended with an error, and were repeated
	LongestPause time.Duration `json:"longest_pause_nanos"`
	Lost         []string      `json:"lost"` // a sentence for each acknowledged write that a read has missed
}

type write struct {
	key     string
	version int
}

// history is what the client knows about a key.
type history struct {
	acknowledged int   // the latest version that was acknowledged; 0: none
	unknown      []int // versions whose write has failed, and may still take effect at any time
}

// allows reports whether a read that began after the writes of h may return a version. 0 stands for a missing key.
func (h history) allows(version int) bool {
	return version >= h.acknowledged || slices.Contains(h.unknown, version)
}

// verify writes until ctx or the input ends. It answers each line of the input with a report, as one line of JSON.
func verify(ctx context.Context, kv *shardkv.Client, in io.Reader, out io.Writer) error {
	v := &verifier{kv: kv, prefix: "verify/" + rand.Text()[:4], keys: map[string]history{}, lost: map[write]bool{}}
	ctx, stop := context.WithCancel(ctx)
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	for i := range verifyWriters {
		writers.Go(func() { v.runWriter(ctx, i) })
	}
	answered := make(chan error, 1)
	go func() { answered <- v.answer(ctx, in, out) }()
	select {
	case err := <-answered:
		return err
	case <-ctx.Done():
		return nil
	}
}

func (v *verifier) answer(ctx context.Context, in io.Reader, out io.Writer) error {
	lines, losses := bufio.NewScanner(in), 0
	for lines.Scan() {
		r := v.report(ctx)
		if ctx.Err() != nil {
			return nil
		}
		losses += len(r.Lost)
		if err := json.NewEncoder(out).Encode(r); err != nil {
			return err
		}
	}
	if losses > 0 {
		return fmt.Errorf("the database has lost %d acknowledged writes", losses)
	}
	return lines.Err()
}

func (v *verifier) runWriter(ctx context.Context, writer int) {
	tick := time.NewTicker(time.Second * verifyWriters / verifyRate)
	defer tick.Stop()
	for n := 0; ; n++ {
		select {
		case <-tick.C:
			v.overwrite(ctx, fmt.Sprintf("%s/%d", v.prefix, writer*keysPerWriter+n%keysPerWriter))
		case <-ctx.Done():
			return
		}
	}
}

// overwrite checks a key, and then writes new versions until one is acknowledged.
func (v *verifier) overwrite(ctx context.Context, key string) {
	v.writing.RLock()
	defer v.writing.RUnlock()
	began := time.Now()
	v.mu.Lock()
	h := v.keys[key]
	v.mu.Unlock()
	v.repeat(ctx, requestTimeout, func(ctx context.Context) error {
		value, _, err := v.kv.Get(ctx, key)
		if err == nil {
			v.check(key, h, value)
		}
		return err
	})
	version := h.acknowledged
	v.repeat(ctx, requestTimeout, func(ctx context.Context) error {
		version++
		err := v.kv.Put(ctx, key, []byte(strconv.Itoa(version)))
		if err != nil {
			h.unknown = append(slices.Clip(h.unknown), version)
		}
		return err
	})
	if ctx.Err() != nil {
		return
	}
	h.acknowledged = version
	v.mu.Lock()
	defer v.mu.Unlock()
	v.keys[key] = h
	v.pending.Acknowledged++
	v.pending.LongestPause = max(v.pending.LongestPause, time.Since(began))
}

// report waits for the running writes, and reads all keys. It is incomplete if ctx ends.
func (v *verifier) report(ctx context.Context) report {
	v.writing.Lock()
	keys, r := maps.Clone(v.keys), v.pending // no writer holds mu
	v.pending = report{}
	v.writing.Unlock()

	values := map[string][]byte{}
	v.repeat(ctx, scanTimeout, func(ctx context.Context) error {
		clear(values)
		for item, err := range v.kv.Scan(ctx, v.prefix+"/", v.prefix+"0") { // "0" follows "/"
			if err != nil {
				return err
			}
			values[string(item.Key)] = item.Value
		}
		return nil
	})
	for key, h := range keys {
		v.check(key, h, values[key])
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	r.Lost = append(r.Lost, v.pending.Lost...)
	v.pending.Lost = nil
	return r
}

// check records a loss unless the history of a key allows the value that a read has returned.
func (v *verifier) check(key string, h history, value []byte) {
	version, _ := strconv.Atoi(string(value)) // 0 if the key is missing or damaged
	v.mu.Lock()
	defer v.mu.Unlock()
	if h.allows(version) || v.lost[write{key, h.acknowledged}] {
		return
	}
	v.lost[write{key, h.acknowledged}] = true
	found := "nothing"
	if len(value) > 0 {
		found = strconv.Quote(string(value))
	}
	v.pending.Lost = append(v.pending.Lost,
		fmt.Sprintf(`the write of "%d" to %s was acknowledged, but a read found %s`, h.acknowledged, key, found))
}

// repeat sends a request until it succeeds or ctx ends, and counts its failures.
func (v *verifier) repeat(ctx context.Context, timeout time.Duration, request func(context.Context) error) {
	for ctx.Err() == nil {
		attempt, cancel := context.WithTimeout(ctx, timeout)
		err := request(attempt)
		cancel()
		if err == nil {
			return
		}
		v.mu.Lock()
		v.pending.Failed++
		v.mu.Unlock()
		select {
		case <-time.After(attemptPause):
		case <-ctx.Done():
		}
	}
}
