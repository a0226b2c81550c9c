package api

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/bench/load"
)

const (
	// The keys of a dataset lie in [dataStart, dataEnd).
	dataStart, dataEnd = "key/", "key0"
	// pageKeys is the size of a page in Kubernetes' clients.
	pageKeys = 500
)

func readCalls() []call {
	count, one := clientv3.WithCountOnly(), clientv3.WithLimit(1)
	lastBy := func(target clientv3.SortTarget) step {
		return readSpan(1, one, clientv3.WithSort(target, clientv3.SortDescend))
	}
	return []call{
		{name: "get", run: func(s *session) error { return s.get() }},
		{name: "get, serializable", run: func(s *session) error { return s.get(clientv3.WithSerializable()) }},
		{name: "get at a past revision", setUp: change, run: func(s *session) error {
			return s.get(clientv3.WithRev(s.revision))
		}},
		{name: "count, first", run: func(s *session) error { return s.readSpan(s.newEnd(), 0, count) }},
		{name: "count", setUp: countEverywhere, prepare: change, run: readSpan(0, count)},
		{name: "count at a past revision", setUp: countEverywhere, prepare: change, run: func(s *session) error {
			return s.readSpan(dataEnd, 0, count, clientv3.WithRev(s.revision))
		}},
		{name: "range, limit 1", setUp: countEverywhere, prepare: change, run: readSpan(1, one)},
		{name: "list in pages, first", run: func(s *session) error { return s.list(s.newEnd()) }},
		{name: "list in pages", setUp: countEverywhere, prepare: change, run: func(s *session) error {
			return s.list(dataEnd)
		}},
		{name: "range, all", run: func(s *session) error { return s.readSpan(dataEnd, s.data.Keys) }},
		{name: "range, as a stream", run: streamSpan},
		{name: "range, keys only", run: func(s *session) error {
			return s.readSpan(dataEnd, s.data.Keys, clientv3.WithKeysOnly())
		}},
		{name: "range, last by key", setUp: countEverywhere, run: lastBy(clientv3.SortByKey)},
		{name: "range, last by revision", run: lastBy(clientv3.SortByModRevision)},
		{name: "range, last by value", run: lastBy(clientv3.SortByValue)},
		{name: "range, filter of revisions", setUp: change, run: func(s *session) error {
			return s.readSpan(dataEnd, 1, clientv3.WithMinModRev(s.revision+1))
		}},
	}
}

func (s *session) randomKey() string { return load.Key(rand.IntN(s.data.Keys)) }

func (s *session) randomValue() string { return string(s.data.Value(rand.Int())) }

// newEnd returns an end for the span of the dataset that no earlier request has used.
func (s *session) newEnd() string { return fmt.Sprint(dataEnd, s.requests) }

// change deletes a key of the dataset and creates it again. s.revision becomes that of an update before that.
func change(s *session) error {
	resp, err := s.client().Put(s.ctx, s.randomKey(), s.randomValue())
	if err != nil {
		return err
	}
	s.revision = resp.Header.Revision
	key := s.randomKey()
	return cmp.Or(errorOf(s.client().Delete(s.ctx, key)), errorOf(s.client().Put(s.ctx, key, s.randomValue())))
}

func countEverywhere(s *session) (err error) {
	for range s.Nodes {
		err = cmp.Or(err, s.readSpan(dataEnd, 0, clientv3.WithCountOnly()))
	}
	return err
}

func (s *session) get(options ...clientv3.OpOption) error {
	resp, err := s.client().Get(s.ctx, s.randomKey(), options...)
	if err != nil {
		return err
	}
	return want("pairs", len(resp.Kvs), 1)
}

func readSpan(pairs int, options ...clientv3.OpOption) step {
	return func(s *session) error { return s.readSpan(dataEnd, pairs, options...) }
}

// readSpan reads the dataset in one request, which must return the given number of pairs.
func (s *session) readSpan(end string, pairs int, options ...clientv3.OpOption) error {
	resp, err := s.client().Get(s.ctx, dataStart, append(options, clientv3.WithRange(end))...)
	if err != nil {
		return err
	}
	return cmp.Or(want("as the count", resp.Count, s.data.Keys), want("pairs", len(resp.Kvs), pairs))
}

// list reads the dataset as Kubernetes does: in pages, at the revision of the first page.
func (s *session) list(end string) error {
	var revision int64
	for read := 0; read < s.data.Keys; read += pageKeys {
		resp, err := s.client().Get(s.ctx, load.Key(read),
			clientv3.WithRange(end), clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		revision = cmp.Or(revision, resp.Header.Revision)
		rest := s.data.Keys - read
		err = cmp.Or(want("as the count", resp.Count, rest), want("pairs", len(resp.Kvs), min(pageKeys, rest)))
		if err != nil {
			return err
		}
	}
	return nil
}

func streamSpan(s *session) error {
	req := &pb.RangeRequest{Key: []byte(dataStart), RangeEnd: []byte(dataEnd)}
	stream, err := pb.NewKVClient(s.client().ActiveConnection()).RangeStream(s.ctx, req, largeMessages)
	pairs := 0
	for err == nil {
		var resp *pb.RangeStreamResponse
		resp, err = stream.Recv()
		pairs += len(resp.GetRangeResponse().GetKvs())
	}
	if !errors.Is(err, io.EOF) {
		return err
	}
	return want("pairs", pairs, s.data.Keys)
}
