package apply_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
	"github.com/cairndb/cairn/meta/route"
	"github.com/cairndb/cairn/raftgroup"
)

// TestStories runs the dialogues in testdata/stories. The commands are:
//
//	range          create a range with the descriptor in the input
//	apply [crash]  apply one entry per line (see parse); with crash, drop the batch
//	get key=       read a key
//	right id=      print the state of a range that a split created
//	move-to id=    continue with that range
//	leases         print the range's lease state
//	index          print the index entry for the descriptor in the input
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/stories", func(t *testing.T, path string) {
		s := &story{}
		eng := openEngine(t)
		datadriven.RunTest(t, path, func(t *testing.T, c *datadriven.TestData) string {
			switch c.Cmd {
			case "range":
				s.replica = bootstrap(t, eng, 1, descriptor(t, c.Input))
				return ""
			case "apply":
				return s.apply(t, c.Input, c.HasArg("crash"))
			case "get":
				var key string
				c.ScanArgs(t, "key", &key)
				return s.get(t, key)
			case "right":
				var id uint64
				c.ScanArgs(t, "id", &id)
				return s.right(base.RangeID(id))
			case "move-to":
				var id uint64
				c.ScanArgs(t, "id", &id)
				return s.moveTo(t, base.RangeID(id))
			case "leases":
				return leases(t, eng, s.replica.machine.ID())
			case "index":
				return s.index(t, descriptor(t, c.Input))
			}
			c.Fatalf(t, "unknown command %s", c.Cmd)
			return ""
		})
	})
}

type story struct {
	replica *replica
	seq     uint64
	frozen  *kvpb.FrozenRange // from the last FreezeResponse
}

func descriptor(t *testing.T, s string) *metapb.RangeDescriptor {
	d, err := desctest.Parse(s)
	must(t, err)
	return d
}

func (s *story) apply(t *testing.T, input string, crash bool) string {
	var entries []*raftpb.Entry
	at := s.replica.machine.Descriptor() // known to the proposer
	for _, l := range strings.Split(input, "\n") {
		index := s.replica.machine.AppliedIndex() + uint64(len(entries)) + 1
		e, next := s.parse(t, index, l, at)
		entries, at = append(entries, e), next
	}
	var b strings.Builder
	if err := s.replica.apply(t, crash, entries...); err != nil {
		var c *base.Corruption
		if errors.As(err, &c) {
			fmt.Fprintf(&b, "corrupt: %s\n", c.Where) // the text of the cause is protobuf's and may vary
		} else {
			fmt.Fprintf(&b, "%v\n", err)
		}
	} else {
		s.print(&b)
	}
	v, _ := s.replica.storedState(t)
	fmt.Fprintf(&b, "applied %d.%d, revision %d, compacted %d\n",
		v.AppliedIndex, v.AppliedTerm, v.Counters.Revision, v.Counters.Compacted)
	return b.String()
}

func (s *story) print(b *strings.Builder) {
	for _, o := range s.replica.out.Outcomes {
		fmt.Fprintf(b, "%s/%d: ", o.ID.Node, o.ID.Seq)
		switch r := o.Response.(type) {
		case nil:
			fmt.Fprintf(b, "%T: %v\n", o.Err, o.Err)
		case *pb.PutResponse:
			fmt.Fprintf(b, "put at %d\n", r.Header.GetRevision())
		case *pb.DeleteRangeResponse:
			fmt.Fprintf(b, "deleted %d at %d\n", r.Deleted, r.Header.GetRevision())
		case *pb.CompactionResponse:
			fmt.Fprintf(b, "compacted at %d\n", r.Header.GetRevision())
		case *kvpb.ChangeReplicasResponse:
			fmt.Fprintf(b, "now %s\n", desc.Format(r.Descriptor_))
		case *kvpb.SplitResponse:
			fmt.Fprintf(b, "split into %s\n     and   %s\n", desc.Format(r.Left), desc.Format(r.Right))
		case *kvpb.PublishDescriptorResponse:
			fmt.Fprintf(b, "stored %v, now %s\n", r.Stored, desc.Format(r.Current))
		default:
			s.printMerge(b, r)
		}
	}
	for _, m := range s.replica.out.Merges {
		fmt.Fprintf(b, "subsumes %s\n", base.RangeID(m.Descriptor_.RangeId))
	}
	printLeases(b, &s.replica.out)
	a := s.replica.out.Applied
	for _, c := range a.Changes {
		fmt.Fprintf(b, "raft: %q\n", raftpb.ConfChangesToString(c.Changes))
	}
	if a.Descriptor != nil {
		fmt.Fprintf(b, "descriptor %s\n", desc.Format(a.Descriptor))
	}
	if a.Removed {
		b.WriteString("removed\n")
	}
}

// parse parses one log entry, which may start with its proposer, such as n2. merge_test.go has the steps of a merge,
// and lease_test.go the commands of leases. The other entries are:
//
//	put KEY VALUE | del KEY | compact REVISION
//	change DESCRIPTOR   change the replicas, starting from the previous descriptor
//	stale DESCRIPTOR    the same, but expecting generation 1
//	lying DESCRIPTOR    the same, with a conf change that differs from the descriptor
//	bare DESCRIPTOR     the same, without a conf change
//	split KEY RIGHT_ID  split the range; split-stale expects generation 1
//	publish DESCRIPTOR | publish-at KEY DESCRIPTOR
//	anonymous           an entry without a proposal id
//	confused            a conf change that carries a put
//	empty | garbage | unknown | v1 | gap
func (s *story) parse(
	t *testing.T, index uint64, line string, at *metapb.RangeDescriptor,
) (*raftpb.Entry, *metapb.RangeDescriptor) {
	s.seq++
	id := raftgroup.ProposalID{Node: 1, Seq: s.seq}
	if rest, ok := strings.CutPrefix(line, "n2 "); ok {
		id.Node, line = 2, rest
	}
	verb, arg, _ := strings.Cut(line, " ")
	first, second, _ := strings.Cut(arg, " ")
	learner := &raftpb.ConfChangeV2{
		Changes: []*raftpb.ConfChangeSingle{{Type: raftpb.ConfChangeAddLearnerNode.Enum(), NodeId: new(uint64(77))}},
	}
	switch verb {
	case "put":
		return entry(t, index, id, put(t, first, second), nil), at
	case "del":
		return entry(t, index, id, del(t, first), nil), at
	case "compact":
		var rev int64
		_, err := fmt.Sscan(first, &rev)
		must(t, err)
		return entry(t, index, id, compactTo(t, rev), nil), at
	case "change", "lying", "bare", "stale", "again":
		to := descriptor(t, arg)
		if verb == "again" { // the step from the previous generation, which was applied before
			from := proto.CloneOf(to)
			from.Generation, from.Replicas, from.NextReplicaId = to.Generation-1,
				to.Replicas[:len(to.Replicas)-1], to.NextReplicaId-1
			cmd, change, err := apply.Change(from, to)
			must(t, err)
			return entry(t, index, id, cmd, change), at
		}
		cmd, change, err := apply.Change(at, to)
		must(t, err)
		switch verb {
		case "lying":
			return entry(t, index, id, cmd, learner), at
		case "bare":
			return entry(t, index, id, cmd, nil), at
		case "stale":
			cmd.GetChangeReplicas().ExpectedGeneration = 1
			return entry(t, index, id, cmd, change), at
		}
		return entry(t, index, id, cmd, change), to
	case "split", "split-stale":
		var right uint64
		_, err := fmt.Sscan(second, &right)
		must(t, err)
		cmd := &kvpb.Command{
			Body: &kvpb.Command_Split{
				Split: &kvpb.Split{ExpectedGeneration: at.Generation, Key: []byte(first), RightRangeId: right},
			},
		}
		if verb == "split-stale" {
			cmd.GetSplit().ExpectedGeneration = 1
		}
		if left, _, err := desc.Split(at, []byte(first), base.RangeID(right)); err == nil &&
			verb == "split" && base.KeyspaceID(at.KeyspaceId).CanSplit() {
			at = left
		}
		return entry(t, index, id, cmd, nil), at
	case "publish":
		d := descriptor(t, arg)
		return entry(t, index, id, publish(d, route.DescriptorKey(d)), nil), at
	case "publish-at":
		return entry(t, index, id, publish(descriptor(t, second), []byte(first)), nil), at
	case "empty":
		return rawEntry(index, raftpb.EntryNormal, nil), at
	case "garbage":
		return rawEntry(index, raftpb.EntryNormal, raftgroup.EncodeProposal(id, []byte{0xff})), at
	case "anonymous":
		return rawEntry(index, raftpb.EntryNormal, []byte("short")), at
	case "unknown":
		return entry(t, index, id, &kvpb.Command{}, nil), at
	case "v1":
		return rawEntry(index, raftpb.EntryConfChange, nil), at
	case "confused":
		return entry(t, index, id, put(t, "a", "b"), learner), at
	case "gap":
		return rawEntry(index+1, raftpb.EntryNormal, nil), at
	}
	cmd, next := s.parseMerge(t, verb, arg, at)
	return entry(t, index, id, cmd, nil), next
}

func publish(d *metapb.RangeDescriptor, key []byte) *kvpb.Command {
	return &kvpb.Command{NowMicros: 1000, Body: &kvpb.Command_PublishDescriptor{
		PublishDescriptor: &kvpb.PublishDescriptor{Key: key, Descriptor_: d},
	}}
}

func (s *story) right(id base.RangeID) string {
	v, err := apply.ReadView(s.replica.eng, id)
	if err != nil {
		return err.Error() + "\n"
	}
	return fmt.Sprintf("%s\napplied %d.%d, revision %d, compacted %d\n",
		desc.Format(v.Descriptor), v.AppliedIndex, v.AppliedTerm, v.Counters.Revision, v.Counters.Compacted)
}

func (s *story) moveTo(t *testing.T, id base.RangeID) string {
	sm, err := apply.Load(s.replica.eng, id)
	must(t, err)
	s.replica.machine = sm
	return ""
}

func (s *story) get(t *testing.T, key string) string {
	v, _ := s.replica.storedState(t)
	resp, err := eval.Range(s.replica.eng, v.Env(), &pb.RangeRequest{Key: []byte(key)})
	if err != nil {
		return err.Error() + "\n"
	}
	var b strings.Builder
	for _, kv := range resp.Kvs {
		fmt.Fprintf(&b, "%s = %s, version %d, created at %d, written at %d\n",
			kv.Key, kv.Value, kv.Version, kv.CreateRevision, kv.ModRevision)
	}
	return b.String() + fmt.Sprintf("%d of %d\n", len(resp.Kvs), resp.Count)
}

func (s *story) index(t *testing.T, of *metapb.RangeDescriptor) string {
	v, _ := s.replica.storedState(t)
	resp, err := eval.Range(s.replica.eng, v.Env(), &pb.RangeRequest{Key: route.DescriptorKey(of)})
	must(t, err)
	if len(resp.Kvs) == 0 {
		return "nothing\n"
	}
	d, err := desc.Decode(resp.Kvs[0].Value)
	must(t, err)
	return desc.Format(d) + "\n"
}
