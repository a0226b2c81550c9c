package txn_test

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/raftgroup"
)

const sharded = base.KeyspaceID(100)

type fataler interface {
	Helper()
	Fatalf(string, ...any)
}

func must(t fataler, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%v", err)
	}
}

func encode(m proto.Message) []byte {
	raw, err := proto.Marshal(m)
	if err != nil {
		panic(err) // no message of a test is invalid
	}
	return raw
}

// keyspace is the state machines of a keyspace's ranges, without Raft: a command is applied at once.
type keyspace struct {
	t      fataler
	eng    engine.Engine
	ranges []*apply.Replica // in key order
	lastID base.RangeID
	seq    uint64       // of the last proposal
	out    apply.Result // of the last command
}

func newKeyspace(t fataler) *keyspace {
	k := &keyspace{t: t, eng: engine.NewMem(), lastID: base.FirstFreeID}
	b := k.eng.NewBatch()
	defer b.Close()
	must(t, apply.Bootstrap(b, &metapb.RangeDescriptor{
		RangeId: uint64(k.lastID), KeyspaceId: uint64(sharded), Generation: 1, NextReplicaId: 2,
		Replicas: []*metapb.Replica{{ReplicaId: 1, NodeId: 1, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}},
	}))
	must(t, b.CommitNoSync())
	k.ranges = append(k.ranges, k.load(k.lastID))
	return k
}

func (k *keyspace) load(id base.RangeID) *apply.Replica {
	r, err := apply.Load(k.eng, id)
	must(k.t, err)
	r.WantEvents(true, false)
	return r
}

// find returns the position of the range that holds key.
func (k *keyspace) find(key []byte) int {
	return slices.IndexFunc(k.ranges, func(r *apply.Replica) bool {
		return desc.Contains(r.Descriptor(), sharded, key)
	})
}

// apply applies a command in the i-th range. Unless keep is set, it drops the effects.
func (k *keyspace) apply(i int, cmd *kvpb.Command, keep bool) (proto.Message, error) {
	r, b := k.ranges[i], k.eng.NewIndexedBatch()
	defer b.Close()
	data := eval.NewApplier(b)
	k.seq++
	entry := &raftpb.Entry{
		Index: new(r.AppliedIndex() + 1),
		Term:  new(r.AppliedTerm()),
		Data:  raftgroup.EncodeProposal(raftgroup.ProposalID{Node: 1, Seq: k.seq}, encode(cmd)),
	}
	must(k.t, r.Apply(data, []*raftpb.Entry{entry}, 1, &k.out))
	must(k.t, data.Close())
	if keep {
		must(k.t, b.CommitNoSync())
	} else {
		k.ranges[i] = k.load(r.ID())
	}
	for _, d := range k.out.Splits {
		k.ranges = slices.Insert(k.ranges, i+1, k.load(base.RangeID(d.RangeId)))
	}
	if len(k.out.Merges) > 0 {
		k.ranges = slices.Delete(k.ranges, i+1, i+2)
	}
	for _, o := range k.out.Outcomes {
		if o.ID.Seq == k.seq {
			return o.Response, o.Err
		}
	}
	return nil, errUnanswered
}

var errUnanswered = errors.New("a later command will answer this one")

// split returns the command that splits a range at key, or nil if a range already starts at key.
func (k *keyspace) split(key []byte) *kvpb.Command {
	k.lastID++
	cmd, _ := apply.Split(k.ranges[k.find(key)].Descriptor(), key, k.lastID)
	return cmd
}

// read evaluates a read in the range of its key.
func (k *keyspace) read(req *pb.RangeRequest) (*pb.RangeResponse, error) {
	v := k.ranges[k.find(req.Key)].View()
	return eval.Range(k.eng, v.Env(), req)
}

// dump returns all keys, whether or not they are locked, without revisions.
func (k *keyspace) dump() (all *pb.RangeResponse) {
	all = &pb.RangeResponse{}
	for _, r := range k.ranges {
		req := &pb.RangeRequest{Key: r.Descriptor().Start, RangeEnd: r.Descriptor().End, Serializable: true}
		if len(req.RangeEnd) == 0 {
			req.RangeEnd = []byte{0}
		}
		resp, err := k.read(req)
		must(k.t, err)
		all.Kvs = append(all.Kvs, resp.Kvs...)
	}
	return withoutRevisions(all).(*pb.RangeResponse)
}

func (k *keyspace) String() string {
	var b bytes.Buffer
	for _, r := range k.ranges {
		v := r.View()
		fmt.Fprintf(&b, "%s at revision %d, intents %v, records {%v}\n",
			desc.Format(v.Descriptor), v.Counters.Revision, v.Intents, v.Records)
	}
	return b.String()
}

func txnCommand(req *pb.TxnRequest) *kvpb.Command {
	return &kvpb.Command{Body: &kvpb.Command_Txn{Txn: encode(req)}}
}
