package eval_test

import (
	"fmt"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
)

// keptTallies keeps all tallies.
type keptTallies struct {
	markBytes int
	all       []*eval.Tally
}

func (k *keptTallies) MarkBytes() int    { return k.markBytes }
func (k *keptTallies) Add(t *eval.Tally) { k.all = append(k.all, t) }
func (k *keptTallies) Find(end []byte) []*eval.Tally {
	return slices.DeleteFunc(slices.Clone(k.all), func(t *eval.Tally) bool { return t.End != string(end) })
}

// talliedRange is a range whose reads use tallies.
type talliedRange struct {
	t      fataler
	engine engine.Engine
	env    *eval.Env
}

func newTalliedRange(t fataler, e engine.Engine, markBytes int) *talliedRange {
	r := &talliedRange{t: t, engine: e, env: newEnv(base.KeyspaceDefault)}
	r.env.Tallies = &keptTallies{markBytes: markBytes}
	return r
}

func numberedKey(n int) []byte { return fmt.Appendf(nil, "k%05d", n) }

// commit runs a function in one batch.
func (r *talliedRange) commit(do func(engine.Batch) error) {
	b := r.engine.NewIndexedBatch()
	noError(r.t, do(b))
	noError(r.t, b.CommitNoSync())
	noError(r.t, b.Close())
}

func (r *talliedRange) write(req proto.Message) {
	r.commit(func(b engine.Batch) error {
		if _, err := eval.Apply(b, r.env, command(req, 0)); !eval.Refused(err) {
			return err
		}
		return nil
	})
}

func (r *talliedRange) put(from, to, valueBytes int) {
	txn := &pb.TxnRequest{}
	for n := from; n < to; n++ {
		put := &pb.PutRequest{Key: numberedKey(n), Value: make([]byte, valueBytes)}
		txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	}
	r.write(txn)
}

// read returns the response to a request and the number of values that it has read. It fails unless a read without
// tallies has the same response.
func (r *talliedRange) read(req *pb.RangeRequest) (*pb.RangeResponse, int) {
	plain, counted := *r.env, &countingReader{Reader: r.engine}
	plain.Tallies = nil
	want, err := eval.Range(r.engine, &plain, req)
	noError(r.t, err)
	got, err := eval.Range(counted, r.env, req)
	noError(r.t, err)
	if !proto.Equal(got, want) {
		r.t.Fatalf("request\n%v\ngot  %v\nwant %v", req, got, want)
	}
	return got, counted.values
}

// countingReader counts the values that its iterators return.
type countingReader struct {
	engine.Reader
	values int
}

type countingIterator struct {
	engine.Iterator
	values *int
}

func (c *countingReader) NewIter(o engine.IterOptions) (engine.Iterator, error) {
	it, err := c.Reader.NewIter(o)
	return countingIterator{it, &c.values}, err
}

func (c countingIterator) Value() ([]byte, error) {
	*c.values++
	return c.Iterator.Value()
}

// TestTalliesDoNotChangeResponses compares reads with tallies to reads without them, while keys are created, updated,
// deleted in bulk and compacted. Pebble gets one block for each large value, so that it can skip blocks.
func TestTalliesDoNotChangeResponses(t *testing.T) {
	for _, kind := range engineKinds {
		t.Run(kind.name, func(t *testing.T) {
			e := kind.open(t)
			rapid.Check(t, func(t *rapid.T) {
				wipe(t, e)
				r := newTalliedRange(t, e, rapid.SampledFrom([]int{1, 500, 10_000}).Draw(t, "bytes between marks"))
				r.env.DeleteBytes = rapid.SampledFrom([]int{0, 1, 300}).Draw(t, "bytes deleted at once")
				r.put(0, rapid.IntRange(0, 60).Draw(t, "first keys"), 1)
				t.Repeat(r.actions())
			})
		})
	}
}

func (r *talliedRange) actions() map[string]func(*rapid.T) {
	span := func(t *rapid.T) (from, to int) {
		from = rapid.IntRange(0, 70).Draw(t, "from")
		return from, from + rapid.IntRange(1, 8).Draw(t, "keys")
	}
	revision := func(t *rapid.T) int64 {
		return rapid.Int64Range(max(1, int64(r.env.Counters.Compacted)), int64(r.env.Counters.Revision)).Draw(t, "rev")
	}
	return map[string]func(*rapid.T){
		"put": func(t *rapid.T) {
			from, to := span(t)
			r.put(from, to, rapid.SampledFrom([]int{0, 5000}).Draw(t, "value bytes"))
		},
		"delete": func(t *rapid.T) {
			from, to := span(t)
			r.write(&pb.DeleteRangeRequest{Key: numberedKey(from), RangeEnd: numberedKey(to)})
		},
		"continue a deletion": func(t *rapid.T) {
			if r.env.Bulk == nil {
				t.Skip()
			}
			r.commit(func(b engine.Batch) error {
				p := eval.NewApplier(b)
				_, err := p.ContinueDelete(r.env)
				noError(t, p.Close())
				return err
			})
		},
		"compact": func(t *rapid.T) {
			r.write(&pb.CompactionRequest{Revision: revision(t)})
			if compacted := r.env.Counters.Compacted; !r.env.Bulk.UnfinishedAt(compacted) {
				r.commit(func(b engine.Batch) error {
					span, budget := keys.KeyspaceSpan(r.env.Keyspace), rapid.IntRange(1, 500).Draw(t, "budget")
					_, err := eval.CompactStep(r.engine, b, span, compacted, nil /* cursor */, budget)
					return err
				})
			}
		},
		"flush": func(t *rapid.T) {
			if rapid.IntRange(0, 3).Draw(t, "unless") == 3 {
				noError(t, r.engine.Flush())
			}
		},
		"": func(t *rapid.T) { // after each action
			from, _ := span(t)
			r.read(&pb.RangeRequest{
				Key:       numberedKey(from),
				RangeEnd:  rapid.SampledFrom([][]byte{{0}, numberedKey(50)}).Draw(t, "end"),
				Revision:  rapid.SampledFrom([]int64{0, revision(t)}).Draw(t, "revision"),
				Limit:     rapid.Int64Range(1, 3).Draw(t, "limit"),
				CountOnly: rapid.Bool().Draw(t, "count only"),
			})
		},
	}
}

// TestPagedListReadsEachValueAFewTimes shows that the cost of a list is linear, and that a count after some writes
// reads little more than those writes.
func TestPagedListReadsEachValueAFewTimes(t *testing.T) {
	const total, pageKeys, valueBytes = 2000, 50, 5000
	r := newTalliedRange(t, openPebble(t), 10*valueBytes)
	for n := 0; n < total; n += 100 {
		r.put(n, n+100, valueBytes)
	}
	noError(t, r.engine.Flush())
	list := &pb.RangeRequest{RangeEnd: []byte{0}, Limit: pageKeys, Revision: int64(r.env.Counters.Revision)}
	values := 0
	for n := 0; n < total; n += pageKeys {
		list.Key = numberedKey(n)
		_, read := r.read(list)
		values += read
		r.put(total+n/pageKeys, total+n/pageKeys+1, valueBytes)
	}
	if values > 3*total {
		t.Errorf("a list of %d keys has read %d values, want at most %d", total, values, 3*total)
	}
	r.write(&pb.DeleteRangeRequest{Key: numberedKey(700), RangeEnd: numberedKey(720)})
	resp, values := r.read(&pb.RangeRequest{Key: numberedKey(pageKeys), RangeEnd: []byte{0}, CountOnly: true})
	if values > total/10 {
		t.Errorf("a count of %d keys has read %d values, want at most %d", resp.Count, values, total/10)
	}
}
