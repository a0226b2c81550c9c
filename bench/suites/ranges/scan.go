package ranges

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/cluster"
	"github.com/cairndb/cairn/bench/load"
	"github.com/cairndb/cairn/bench/report"
	"github.com/cairndb/cairn/bench/suite"
)

// pageSize is the number of keys per request of a scan. With 0, the scan is a single RangeStream.
type pageSize int64

func (size pageSize) String() string {
	if size == 0 {
		return "RangeStream"
	}
	return fmt.Sprint("pages of ", int64(size))
}

// scanner reads all keys of a dataset once, and checks their order and values.
type scanner struct {
	data    load.Dataset
	count   int
	lastKey []byte
}

// Scan returns the suite that reads all keys.
func Scan() suite.Suite {
	data := load.Dataset{ValueBytes: valueBytes}
	return suite.Suite{
		Name:    "scan",
		Summary: "Reading a million keys, compared with etcd (10 minutes)",
		Method: `
Each scan is linearizable, and checks every key and value. A paged scan reads at the revision of its first
page, and stops after --length. etcd's first pages are the slowest, because each response counts all keys that
follow, so its complete scan would be up to twice as fast as a stopped one.`,
		Rounds: 3,
		Length: time.Minute,
		Quick:  "--keys=20000 --rounds=1 --length=2s",
		Flags:  func(f *pflag.FlagSet) { f.IntVar(&data.Keys, "keys", 1_000_000, "number of keys") },
		Run:    func(ctx context.Context, env *suite.Env) error { return compareScans(ctx, env, data) },
	}
}

func compareScans(ctx context.Context, env *suite.Env, data load.Dataset) error {
	const quota = "--quota-backend-bytes=17179869184" // the default of 2 GiB is too small for ten million keys
	cairn, cairnErr := startCairn(ctx, env, noLoadSplits)
	etcd, etcdErr := env.Start(ctx, suite.Etcd, cluster.Config{Flags: []string{quota}})
	if err := errors.Join(cairnErr, etcdErr); err != nil {
		return err
	}
	if err := createKeyspace(ctx, cairn, "scan", data, 1); err != nil {
		return err
	}
	if err := storeScattered(ctx, etcd, data); err != nil {
		return err
	}
	ctx = load.WithKeyspace(ctx, "scan")
	return suite.Comparison[pageSize, *suite.Cluster]{
		Title:    fmt.Sprintf("Scans of %d keys", data.Keys),
		Cases:    []pageSize{0, 1000, 10_000},
		Subjects: []*suite.Cluster{cairn, etcd},
		Baseline: 1,
		Measure: func(size pageSize, c *suite.Cluster, out *report.Block) (err error) {
			s, start := &scanner{data: data}, time.Now()
			if size == 0 {
				err = cmp.Or(s.stream(ctx, c.Clients[0]), s.checkComplete())
			} else {
				err = s.readPages(ctx, c.Clients[0], size, start.Add(env.Length))
			}
			if err != nil {
				return err
			}
			out.Add("keys/s", float64(s.count)/time.Since(start).Seconds())
			out.Add("keys read", float64(s.count))
			return nil
		},
	}.Run(ctx, env)
}

// stream reads all keys with RangeStream.
func (s *scanner) stream(ctx context.Context, client *clientv3.Client) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	allKeys := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	stream, err := pb.NewKVClient(client.ActiveConnection()).RangeStream(ctx, allKeys)
	if err != nil {
		return err
	}
	reportedCount := -1
	for {
		message, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		resp := message.GetRangeResponse()
		if err := cmp.Or(err, s.check(resp.GetKvs())); err != nil {
			return err
		}
		if resp.GetHeader() != nil {
			reportedCount = int(resp.Count)
		}
	}
	if reportedCount != s.count {
		return fmt.Errorf("the stream has %d keys, but reports %d", s.count, reportedCount)
	}
	return nil
}

// readPages reads keys at one revision, until the last key or the deadline.
func (s *scanner) readPages(ctx context.Context, client *clientv3.Client, size pageSize, deadline time.Time) error {
	var revision int64
	for time.Now().Before(deadline) {
		resp, err := client.Get(ctx, string(s.lastKey)+"\x00",
			clientv3.WithFromKey(), clientv3.WithLimit(int64(size)), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		revision = cmp.Or(revision, resp.Header.Revision)
		if err := s.check(resp.Kvs); err != nil {
			return err
		}
		if !resp.More {
			return s.checkComplete()
		}
	}
	return nil
}

func (s *scanner) check(pairs []*mvccpb.KeyValue) error {
	for _, pair := range pairs {
		if bytes.Compare(pair.Key, s.lastKey) <= 0 {
			return fmt.Errorf("got key %q after %q", pair.Key, s.lastKey)
		}
		if err := s.data.Check(pair.Key, pair.Value); err != nil {
			return err
		}
		s.lastKey = pair.Key
		s.count++
	}
	return nil
}

func (s *scanner) checkComplete() error {
	if s.count != s.data.Keys {
		return fmt.Errorf("the scan has %d keys, want %d", s.count, s.data.Keys)
	}
	return nil
}
