package txn_test

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
	"google.golang.org/protobuf/encoding/prototext"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/meta/txn"
)

// TestStories runs the dialogues in testdata. The commands are:
//
//	split KEY...
//	txn [die=N]    run the TxnRequest in the input as the server would. The coordinator dies after N commands
//	recover KEY    recover the intent or the first record of the range that holds KEY
//	keys           list the keys with their revisions
//
// The clock stands still at 1000, so that equal revisions show.
func TestStories(t *testing.T) {
	datadriven.Walk(t, "testdata/transactions", func(t *testing.T, path string) {
		s := &story{keyspace: newKeyspace(t)}
		_, err := s.keyspace.apply(0,
			&kvpb.Command{Body: &kvpb.Command_LeaseGrant{LeaseGrant: &kvpb.LeaseGrant{Id: 1, Ttl: 1}}}, true)
		must(t, err)
		datadriven.RunTest(t, path, s.do)
	})
}

// The ranges of two parts have merged. The anchor's intent is aborted, and then the other part prepares in its place.
// That must not revive the transaction.
func TestCommitNeedsIntentOfItsOwnPart(t *testing.T) {
	k, id, anchor := newKeyspace(t), &kvpb.TxnID{Node: 1, Seq: 1}, []byte("a")
	_, err := k.apply(0, &kvpb.Command{
		Body: &kvpb.Command_TxnPrepare{TxnPrepare: &kvpb.TxnPrepare{Id: id, Anchor: anchor, Start: []byte("c")}},
	}, true)
	must(t, err)
	commit := &kvpb.TxnResolve{
		Id:      id,
		Key:     anchor,
		Outcome: &kvpb.TxnOutcome{Revision: k.ranges[0].View().Intents.Ceiling()},
		Others:  [][]byte{[]byte("c")},
	}
	resp, err := k.apply(0, &kvpb.Command{Body: &kvpb.Command_TxnResolve{TxnResolve: commit}}, true)
	must(t, err)
	if resp.(*kvpb.TxnResolveResponse).Resolved {
		t.Errorf("the transaction has committed without the intent of its anchor: %s", k)
	}
}

// newWideStory returns a story whose keyspace has one range more than a transaction may have.
func newWideStory(t *testing.T) *story {
	s := &story{keyspace: newKeyspace(t), left: math.MaxInt}
	for i := txn.MaxRanges; i > 0; i-- {
		_, err := s.keyspace.apply(0, s.keyspace.split(fmt.Appendf(nil, "%04d", i)), true)
		must(t, err)
	}
	return s
}

// Snapshots and reads of a whole keyspace need FixRevision whenever they meet a transaction.
func TestFixRevisionTakesAnyNumberOfRanges(t *testing.T) {
	if _, err := txn.FixRevision(newWideStory(t), []byte{0}, []byte{0}); err != nil {
		t.Error(err)
	}
}

func TestLargeComparisonOverManyRangesIsRefused(t *testing.T) {
	s := newWideStory(t)
	large := &pb.Compare{
		Key:         []byte("0001"),
		RangeEnd:    []byte("0100"),
		Target:      pb.Compare_VALUE,
		TargetUnion: &pb.Compare_Value{Value: make([]byte, 1<<20)},
	}
	if _, err := txn.Run(s, &pb.TxnRequest{Compare: []*pb.Compare{large}}); !errors.Is(err, txn.ErrTooLarge) ||
		s.out.Len() > 0 {
		t.Errorf("got %v after the commands %q, want %v after none", err, s.out.String(), txn.ErrTooLarge)
	}
}

// story implements txn.Executor, and prints what it does.
type story struct {
	keyspace *keyspace
	out      strings.Builder
	ids      uint64
	left     int // commands until the coordinator dies
}

func (s *story) do(t *testing.T, d *datadriven.TestData) string {
	s.out.Reset()
	s.left = 100
	switch d.Cmd {
	case "split":
		for _, arg := range d.CmdArgs {
			_, err := s.keyspace.apply(s.keyspace.find([]byte(arg.Key)), s.keyspace.split([]byte(arg.Key)), true)
			fmt.Fprintf(&s.out, "%s: %v\n", arg.Key, err)
		}
	case "txn":
		req := &pb.TxnRequest{}
		must(t, prototext.Unmarshal([]byte(d.Input), req))
		d.MaybeScanArgs(t, "die", &s.left)
		if resp, err := txn.Run(s, txn.GuardQueue(req)); err == nil {
			fmt.Fprintf(&s.out, "succeeded=%t at revision %d\n", resp.Succeeded, resp.Header.Revision)
		} else if s.left >= 0 {
			fmt.Fprintln(&s.out, err)
		}
	case "recover":
		v := s.keyspace.ranges[s.keyspace.find([]byte(d.CmdArgs[0].Key))].View()
		var u txn.Unfinished
		if v.Intents != nil {
			u.Intent = v.Intents[0].Prepare
		} else {
			u.Record = v.Records.Records[0]
		}
		must(t, txn.Recover(s, u))
	case "keys":
		for _, kv := range s.keyspace.dump().Kvs {
			resp, _ := s.keyspace.read(&pb.RangeRequest{Key: kv.Key, Serializable: true})
			fmt.Fprintf(&s.out, "%s=%s at %d\n", kv.Key, kv.Value, resp.Kvs[0].ModRevision)
		}
	default:
		t.Fatalf("unknown command %s", d.Cmd)
	}
	return s.out.String()
}

func (s *story) NewID() *kvpb.TxnID {
	s.ids++
	return &kvpb.TxnID{Node: 1, Seq: s.ids}
}

func (s *story) Locate(key []byte) (*metapb.RangeDescriptor, error) {
	return s.keyspace.ranges[s.keyspace.find(key)].Descriptor(), nil
}

func (s *story) ProposeAll(all []txn.Proposal) []txn.Result {
	results := make([]txn.Result, len(all))
	for i, p := range all {
		s.left--
		if s.left < 0 {
			results[i].Err = errDead
			continue
		}
		at := s.keyspace.find(p.Key)
		p.Command.NowMicros = 1000
		results[i].Response, results[i].Err = s.keyspace.apply(at, p.Command, true)
		fmt.Fprintf(&s.out, "%s%s %s\n",
			map[bool]string{true: "  and "}[i > 0], s.keyspace.ranges[at].ID(), describe(p.Command, results[i]))
	}
	return results
}

func describe(cmd *kvpb.Command, r txn.Result) string {
	switch resp := r.Response.(type) {
	case *kvpb.TxnPrepareResponse:
		return fmt.Sprintf("prepare: ceiling %d", resp.Ceiling)
	case *kvpb.TxnResolveResponse:
		what := "abort"
		if c := cmd.GetTxnResolve(); c.Outcome != nil {
			what = fmt.Sprintf("commit %v at %d", c.Outcome.Ops, c.Outcome.Revision)
			if c.Others != nil {
				what += ", with a record"
			}
		}
		return fmt.Sprintf("%s: resolved=%t recorded=%t", what, resp.Resolved, resp.Recorded != nil)
	case *kvpb.TxnForgetResponse:
		return "forget"
	}
	return r.Err.Error()
}

func (s *story) Post(p txn.Proposal)       { s.ProposeAll([]txn.Proposal{p}) }
func (s *story) Pause(time.Duration) error { return nil }
func (s *story) BeginCommit() error        { return nil }
