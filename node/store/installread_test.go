package store

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/keys"
)

// ingestHook calls after when ingested tables have become visible, and returns its error.
type ingestHook struct {
	engine.Engine
	after func() error
}

func (h *ingestHook) Ingest(paths []string, excise engine.Span) error {
	return errors.Join(h.Engine.Ingest(paths, excise), h.after())
}

// readDuringInstall installs a snapshot from after a split at "m", which removes the key x. It runs read between the
// ingestion, which ends with failure, and the publication of the new replica. It needs a synctest bubble.
func readDuringInstall(t *testing.T, failure error, read func(*Store)) *Store {
	h := &ingestHook{}
	n := newSplitNodeOn(t, func(e engine.Engine) engine.Engine { h.Engine = e; return h }, func(engine.Writer) {})
	for _, key := range []string{"b", "c", "d"} {
		must(t, n.propose(leftRange, &kvpb.Command{
			Body: &kvpb.Command_Put{Put: body(t, &pb.PutRequest{Key: []byte(key), Value: make([]byte, 1000)})},
		}))
	}
	b := &laggingNode{splitNode: n, ahead: newAhead(t)}
	narrow := onBoth(n.store.View(leftRange).Descriptor)
	narrow.End, narrow.Generation = []byte("m"), 9
	span := keys.DataSpan(splitSpace, nil, narrow.End)
	it, err := n.eng.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
	must(t, err)
	w := b.ahead.eng.NewBatch()
	for ok := it.First(); ok; ok = it.Next() {
		v, err := it.Value()
		must(t, errors.Join(err, w.Set(it.Key(), v)))
	}
	must(t, errors.Join(it.Close(), w.CommitNoSync(), w.Close()))
	_, err = b.offer(narrow)
	must(t, err)

	done := make(chan struct{})
	h.after = func() error {
		go func() {
			defer close(done)
			read(n.store)
		}()
		synctest.Wait()
		return failure
	}
	n.now = n.now.Add(time.Millisecond)
	if _, err := n.stepped.Pass(nil); !errors.Is(err, failure) {
		t.Fatalf("installation: got error %v, want %v", err, failure)
	}
	<-done
	return n.store
}

// A reader must not combine the view from before a snapshot with the snapshot's data.
func TestReadDuringSnapshotInstall(t *testing.T) {
	for name, failure := range map[string]error{"installed": nil, "failed": errors.New("disk error")} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				readDuringInstall(t, failure, func(s *Store) {
					out := &pb.RangeResponse{}
					err := s.Read(leftRange, &pb.RangeRequest{Key: []byte("x"), Serializable: true}, out)
					var moved *base.RangeMoved
					if failure == nil && !errors.As(err, &moved) || failure != nil && !errors.Is(err, base.ErrStopped) {
						t.Errorf("got keys %v, error %v; want RangeMoved, or ErrStopped after a failure", out.Kvs, err)
					}
				})
			})
		})
	}
}

// Neither a watch nor the cache gets a page that lacks the events of keys that a snapshot has removed.
func TestChangesDuringSnapshotInstall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := readDuringInstall(t, nil, func(s *Store) {
			resp, err := s.Changes(leftRange, &kvpb.ChangesRequest{
				KeyspaceId: uint64(splitSpace),
				From:       1,
				MostBytes:  1000,
			})
			if err != nil || string(resp.End) != "m" {
				t.Errorf("got changes up to the key %q, error %v; want them up to \"m\"", resp.GetEnd(), err)
			}
		})
		for _, page := range s.changesCache.pages {
			if string(page.req.End) != "m" {
				t.Errorf("got cached changes up to the key %q, want none beyond \"m\"", page.req.End)
			}
		}
	})
}
