package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"text/tabwriter"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/peer"
)

// Scans of the same keys in Cairn and etcd. Cairn's keyspace has split automatically, and is read with RangeStream. etcd is read with RangeStream and,
// as is common, in pages: Range requests with a limit, at the revision of the first page. For each page etcd counts all keys that follow. Every scan
// checks the order, the values and the number of keys. All reads are linearizable.

// scanResult is the result of a scan.
type scanResult struct {
	name     string
	complete bool // false if it was stopped
	keys     int64
	took     time.Duration
	cpu      time.Duration // of the three servers
	first    time.Duration // time until the first keys
	ranges   int
}

func (s *Suite) scan(ctx context.Context) error {
	var all []scanResult
	sides := []func(context.Context) ([]scanResult, error){s.scanCairn, s.scanEtcd}
	if s.random.IntN(2) == 1 {
		sides[0], sides[1] = sides[1], sides[0]
	}
	for _, side := range sides {
		got, err := side(ctx)
		if err != nil {
			return err
		}
		all = append(all, got...)
	}
	w := tabwriter.NewWriter(s.Out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "scan of %d keys\tkeys read\tkeys/s\tCPU µs/key\tfirst keys after\tduration\n", s.ScanKeys)
	for _, r := range all {
		elapsed := r.took.Round(time.Millisecond).String()
		if !r.complete {
			elapsed = "stopped after " + elapsed
		}
		fmt.Fprintf(w, "%s\t%d\t%.0f\t%.2f\t%s\t%s\n", r.name, r.keys, float64(r.keys)/r.took.Seconds(), r.cpu.Seconds()*1e6/float64(r.keys),
			r.first.Round(10*time.Microsecond), elapsed)
	}
	return w.Flush()
}

const scanKeyspace = "scan"

func (s *Suite) scanCairn(ctx context.Context) (all []scanResult, err error) {
	c, cs, err := s.connect(ctx, "scan-cairn")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, cs.close(), c.Stop()) }()
	if _, err := cs.admin().CreateKeyspace(ctx, &clusterpb.CreateKeyspaceRequest{Name: scanKeyspace}); err != nil {
		return nil, err
	}
	l, err := s.fill(ctx, cs, "cairn", scanKeyspace)
	if err != nil {
		return nil, err
	}
	for range 3 {
		n, err := countRanges(ctx, cs, scanKeyspace)
		if err != nil {
			return nil, err
		}
		r, err := s.measure(c, fmt.Sprintf("cairn, RangeStream over %d ranges", n), func(v *verifier) error {
			return v.stream(withKeyspace(ctx, scanKeyspace), cs.at(0))
		}, l)
		if err != nil {
			return nil, err
		}
		all = append(all, r)
	}
	return all, nil
}

func (s *Suite) scanEtcd(ctx context.Context) (all []scanResult, err error) {
	const quota = "17179869184" // the default of 2 GiB is too small for ten million keys
	system := peer.Etcd{Path: s.Etcd, Extra: []string{"--quota-backend-bytes", quota}}
	c, err := peer.Start(ctx, "scan-etcd", system, s.Dir+"/scan-etcd")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cs, err := dial(ctx, c.Endpoints)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, cs.close()) }()
	l, err := s.fill(ctx, cs, "etcd", "")
	if err != nil {
		return nil, err
	}
	r, err := s.measure(c, "etcd, RangeStream", func(v *verifier) error { return v.stream(ctx, cs.at(0)) }, l)
	if err != nil {
		return nil, err
	}
	all = append(all, r)
	for _, page := range []int64{1_000, 10_000, 100_000} {
		r, err := s.measure(c, fmt.Sprintf("etcd, pages of %d", page), func(v *verifier) error {
			return v.pages(ctx, cs.at(0), page, s.EtcdScanLimit)
		}, l)
		if err != nil {
			return nil, err
		}
		all = append(all, r)
	}
	return all, nil
}

// fill stores the keys.
func (s *Suite) fill(ctx context.Context, cs conns, who, keyspace string) (*loader, error) {
	l := &loader{conns: cs, keyspace: keyspace, valueBytes: s.ValueBytes, seed: s.Seed}
	start := time.Now()
	if err := l.store(ctx, s.ScanKeys); err != nil {
		return nil, err
	}
	took := time.Since(start)
	s.Logf("%s: %d keys stored in %s, %.0f/s", who, s.ScanKeys, took.Round(time.Millisecond), float64(s.ScanKeys)/took.Seconds())
	return l, nil
}

// measure runs a scan, and compares the result with the stored keys.
func (s *Suite) measure(c *peer.Cluster, name string, scan func(*verifier) error, l *loader) (r scanResult, err error) {
	before, err := c.Usage()
	if err != nil {
		return r, err
	}
	v := &verifier{l: l, start: time.Now()}
	if err := scan(v); err != nil {
		return r, fmt.Errorf("%s: %w", name, err)
	}
	took := time.Since(v.start)
	after, err := c.Usage()
	if err != nil {
		return r, err
	}
	if v.found != l.stored && !v.stopped || v.stopped && v.found.count == 0 {
		return r, fmt.Errorf("%s: got %d keys with checksum %x, want %d with %x", name, v.found.count, v.found.sum, l.stored.count, l.stored.sum)
	}
	s.Logf("%s: %d keys in %s", name, v.found.count, took.Round(time.Millisecond))
	return scanResult{name: name, complete: !v.stopped, keys: v.found.count, took: took, cpu: after.CPU - before.CPU, first: v.first}, c.Check()
}

// verifier checks the results of a scan.
type verifier struct {
	l       *loader
	start   time.Time
	first   time.Duration
	last    []byte
	found   digest
	stopped bool // before the end
}

func (v *verifier) check(kvs []*mvccpb.KeyValue) error {
	if v.found.count == 0 {
		v.first = time.Since(v.start)
	}
	for _, kv := range kvs {
		if bytes.Compare(kv.Key, v.last) <= 0 {
			return fmt.Errorf("got key %q after %q", kv.Key, v.last)
		}
		v.last = kv.Key
		if err := v.l.check(kv.Key, kv.Value); err != nil {
			return err
		}
		v.found.add(string(kv.Key), kv.Value)
	}
	return nil
}

// allKeys returns a request for all keys.
func allKeys() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}} }

// stream reads all keys with RangeStream.
func (v *verifier) stream(ctx context.Context, c *clientv3.Client) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewKVClient(c.ActiveConnection()).RangeStream(ctx, allKeys())
	if err != nil {
		return err
	}
	count := int64(-1)
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		r := m.GetRangeResponse()
		if r.GetHeader() != nil {
			count = r.Count
		}
		if err := v.check(r.GetKvs()); err != nil {
			return err
		}
	}
	if count != v.found.count {
		return fmt.Errorf("got the count %d, but %d keys", count, v.found.count)
	}
	return nil
}

// pages reads all keys in pages, at one revision. It stops after limit.
func (v *verifier) pages(ctx context.Context, c *clientv3.Client, size int64, limit time.Duration) error {
	key, opts := load.Key(0), []clientv3.OpOption{clientv3.WithFromKey(), clientv3.WithLimit(size)}
	for {
		resp, err := c.Get(ctx, key, opts...)
		if err != nil {
			return err
		}
		if v.found.count == 0 {
			opts = append(opts, clientv3.WithRev(resp.Header.Revision))
		}
		if err := v.check(resp.Kvs); err != nil {
			return err
		}
		if !resp.More {
			return nil
		}
		if time.Since(v.start) > limit {
			v.stopped = true
			return nil
		}
		key = string(v.last) + "\x00"
	}
}

func countRanges(ctx context.Context, cs conns, keyspace string) (int, error) {
	resp, err := cs.admin().ListRanges(ctx, &clusterpb.ListRangesRequest{Keyspace: keyspace})
	return len(resp.GetRanges()), err
}
