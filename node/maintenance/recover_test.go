package maintenance

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/kv/snapfile"
	"github.com/cairndb/cairn/meta/apply"
	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/recovery"
	"github.com/cairndb/cairn/node/store"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/raftgroup"
)

const sharded base.KeyspaceID = 107

// stoppedStore is the store of n1 with replicas of sys and of a sharded range, which holds a and m, both under one
// lease. Its other voters are n2 and n3.
func stoppedStore(t *testing.T) (dir string) {
	t.Helper()
	dir = t.TempDir()
	eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir})
	must(t, err)
	id, _, err := store.OpenIdentity(eng)
	must(t, err)
	id.ClusterId, id.NodeId = 7, 1
	var ranges []store.NewRange
	for _, d := range []*metapb.RangeDescriptor{
		store.FirstDescriptor(base.RangeSys, base.KeyspaceSys, 1),
		store.FirstDescriptor(100, sharded, 1),
	} {
		for n := uint64(2); n <= 3; n++ {
			d.Replicas = append(d.Replicas, &metapb.Replica{
				ReplicaId: n,
				NodeId:    n,
				Role:      metapb.ReplicaRole_REPLICA_ROLE_VOTER,
			})
		}
		d.NextReplicaId, d.Generation = 4, 5
		ranges = append(ranges, store.NewRange{
			Descriptor: d,
			Counters:   eval.Counters{Revision: 20, Compacted: -1},
			Grants:     3,
		})
	}
	b := eng.NewBatch()
	for _, key := range []string{"a", "m"} {
		rec := eval.AppendRecord(nil, &eval.Record{Create: 9, Mod: 9, Version: 1, Lease: 0x10, Value: []byte("v")})
		must(t, b.Set(keys.Data(nil, sharded, []byte(key), 9), rec))
		must(t, b.Set(keys.RangeLeaseKey(100, 0x10, []byte(key)), nil))
	}
	must(t, b.CommitNoSync())
	must(t, store.BootstrapRanges(eng, id, nil, ranges))
	must(t, eng.Close())
	return dir
}

// recoveredText describes a range's replica in a store, and the keys of the sharded keyspace.
func recoveredText(t *testing.T, dir string, id base.RangeID) string {
	t.Helper()
	eng, _, err := OpenStopped(dir, true, nil)
	must(t, err)
	defer eng.Close()
	v, err := apply.ReadView(eng, id)
	must(t, err)
	held, _, err := eval.ReadLeaseKeys(eng, v.Env(), 0x10, nil, 10)
	must(t, err)
	out := fmt.Sprintf("%s, lease holds %q, keys", desc.Format(v.Descriptor), held)
	it, err := eng.NewIter(engine.IterOptions{
		Lower: keys.KeyspaceSpan(sharded).Start,
		Upper: keys.KeyspaceSpan(sharded).End,
	})
	must(t, err)
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		_, key, _, _ := keys.DecodeData(nil, it.Key())
		out += " " + string(key)
	}
	return out
}

// surveyed returns the survey of a store, with a replica of root that has a quorum: without one there is no plan.
func surveyed(t *testing.T, dir string) *clusterpb.Survey {
	t.Helper()
	s, err := SurveyStopped(t.Context(), dir, slog.New(slog.DiscardHandler))
	must(t, err)
	s.Replicas = append(s.Replicas, &clusterpb.Replica{
		Descriptor_: store.FirstDescriptor(base.RangeRoot, base.KeyspaceRoot, 1),
	})
	return s
}

func TestApplyRecovery(t *testing.T) {
	dir := stoppedStore(t)
	log := slog.New(slog.DiscardHandler)
	survey := surveyed(t, dir)
	// Another survivor has a newer range over the keys from k on.
	newer := store.FirstDescriptor(101, sharded, 4)
	newer.Start, newer.Generation = []byte("k"), 9
	other := &clusterpb.Survey{
		ClusterId: 7,
		NodeId:    4,
		Replicas:  []*clusterpb.Replica{{Descriptor_: newer, ReplicaId: 1}},
	}
	plan, err := recovery.Plan([]*clusterpb.Survey{survey, other}, []base.NodeID{2, 3})
	must(t, err)

	before := recoveredText(t, dir, 100)
	got, err := ApplyRecovery(dir, plan, true, log)
	must(t, err)
	if now := recoveredText(t, dir, 100); *got != (RecoveryApplied{Node: 1, Done: 2}) || now != before {
		t.Errorf("dry run: got %+v, store %s; want 2 steps done, and the store unchanged", *got, now)
	}
	got, err = ApplyRecovery(dir, plan, false, log)
	must(t, err)
	want := `r100 ks107 [-∞, k) gen 1000005: 1000004@n1 next 1000005, lease holds ["a"], keys a`
	if now := recoveredText(t, dir, 100); *got != (RecoveryApplied{Node: 1, Done: 2}) || now != want {
		t.Errorf("got %+v and the store\n%s, want 2 steps done and\n%s", *got, now, want)
	}
	mustNotAdmit(t, dir, 2, 3)
	mustSkipNodes(t, dir, 100)
	got, err = ApplyRecovery(dir, plan, false, log)
	must(t, err)
	if now := recoveredText(t, dir, 100); *got != (RecoveryApplied{Node: 1, Already: 2}) || now != want {
		t.Errorf("second time: got %+v, store %s; want 2 steps already done, and the store unchanged", *got, now)
	}
}

// mustNotAdmit checks that a store admits no start of lost nodes, however often they were started.
func mustNotAdmit(t *testing.T, dir string, lost ...base.NodeID) {
	t.Helper()
	eng, _, err := OpenStopped(dir, true, nil)
	must(t, err)
	defer eng.Close()
	w, err := store.OpenStartLog(eng)
	must(t, err)
	for _, n := range lost {
		for _, count := range []uint64{1, 1000} {
			if err := w.Admit(n, &metapb.Lineage{Count: count, Ids: []uint64{7}}); err == nil {
				t.Errorf("start %d of %s was admitted", count, n)
			}
		}
	}
}

// mustSkipNodes checks that the next node to join gets an ID above last. A lost node that the recovered replica of
// `sys` does not know of may have had a lower one.
func mustSkipNodes(t *testing.T, dir string, last uint64) {
	t.Helper()
	eng, _, err := OpenStopped(dir, true, nil)
	must(t, err)
	defer eng.Close()
	v, err := apply.ReadView(eng, base.RangeSys)
	must(t, err)
	resp, err := eval.Range(eng, v.Env(), &pb.RangeRequest{Key: sysrecords.NodeCounterKey()})
	must(t, err)
	if len(resp.Kvs) != 1 || binary.BigEndian.Uint64(resp.Kvs[0].Value) < last {
		t.Errorf("node counter: got %v, want at least %d", resp.Kvs, last)
	}
}

func TestApplyRefusesOutdatedPlan(t *testing.T) {
	dir := stoppedStore(t)
	log := slog.New(slog.DiscardHandler)
	survey := surveyed(t, dir)
	plan, err := recovery.Plan([]*clusterpb.Survey{survey}, []base.NodeID{2, 3})
	must(t, err)
	plan.Steps[1].Source.Descriptor_.Generation-- // the range has changed since
	var refused *base.Refused
	if _, err := ApplyRecovery(dir, plan, false, log); !errors.As(err, &refused) {
		t.Errorf("plan for an older generation: got error %v, want a refusal", err)
	}
	plan.LostNodes = []uint64{1}
	if _, err := ApplyRecovery(dir, plan, false, log); err == nil || !strings.Contains(err.Error(), "declares lost") {
		t.Errorf("plan that declares this node lost: got error %v, want one with %q", err, "declares lost")
	}
}

// A range that was written to after the plan was made has its quorum back. Its other voters may be serving it.
func TestApplyRefusesRangeThatWasWrittenTo(t *testing.T) {
	dir := stoppedStore(t)
	log := slog.New(slog.DiscardHandler)
	survey := surveyed(t, dir)
	plan, err := recovery.Plan([]*clusterpb.Survey{survey}, []base.NodeID{2, 3})
	must(t, err)
	for _, older := range []func(*clusterpb.Replica){
		func(r *clusterpb.Replica) { r.LastIndex-- },
		func(r *clusterpb.Replica) { r.LastTerm-- },
	} {
		stale := proto.CloneOf(plan)
		older(stale.Steps[1].Source)
		if _, err := ApplyRecovery(dir, stale, false, log); !errors.As(err, new(*base.Refused)) {
			t.Errorf("plan made at term %d, index %d: got %v, want a refusal",
				stale.Steps[1].Source.LastTerm, stale.Steps[1].Source.LastIndex, err)
		}
	}
	w, err := store.OpenStartLog(openStore(t, dir))
	must(t, err)
	if err := w.Admit(2, &metapb.Lineage{Count: 1, Ids: []uint64{7}}); err != nil {
		t.Errorf("after the refusal, n2 is not admitted: %v", err)
	}
}

// An empty range replaces nothing that has arrived in the store since the plan was made.
func TestApplyKeepsReplicasNewerThanPlan(t *testing.T) {
	for name, lost := range map[string]*metapb.RangeDescriptor{
		"the same range":             store.FirstDescriptor(100, sharded, 2),
		"a range over the same keys": store.FirstDescriptor(102, sharded, 2),
	} {
		t.Run(name, func(t *testing.T) {
			dir := stoppedStore(t)
			next, err := desc.Recover(lost, 1, nil)
			must(t, err)
			before := recoveredText(t, dir, 100)
			plan := &clusterpb.Plan{ClusterId: 7, Steps: []*clusterpb.Step{{NodeId: 1, Descriptor_: next}}}
			if _, err := ApplyRecovery(dir, plan, false,
				slog.New(slog.DiscardHandler)); !errors.As(err, new(*base.Refused)) {
				t.Errorf("got %v, want a refusal", err)
			}
			if now := recoveredText(t, dir, 100); now != before {
				t.Errorf("the store holds %s, want %s", now, before)
			}
		})
	}
}

func TestApplyCreatesNoStore(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "typo")
	if _, err := ApplyRecovery(dir, &clusterpb.Plan{ClusterId: 7}, false, slog.New(slog.DiscardHandler)); err == nil {
		t.Error("a plan was applied to a store that does not exist")
	}
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("after the refusal: %v, want no directory", err)
	}
}

// An empty range replaces one of which no replica survived.
func TestApplyCreatesEmptyRange(t *testing.T) {
	dir := stoppedStore(t)
	lost := store.FirstDescriptor(base.RangeDefault, base.KeyspaceDefault, 2)
	next, err := desc.Recover(lost, 1, nil)
	must(t, err)
	plan := &clusterpb.Plan{ClusterId: 7, Steps: []*clusterpb.Step{{NodeId: 1, Descriptor_: next}}}
	got, err := ApplyRecovery(dir, plan, false, slog.New(slog.DiscardHandler))
	must(t, err)
	if now := recoveredText(t, dir, base.RangeDefault); got.Done != 1 || !strings.HasPrefix(now, desc.Format(next)) {
		t.Errorf("got %+v and %s, want 1 step done and %s", *got, now, desc.Format(next))
	}
	v, err := apply.ReadView(openStore(t, dir), base.RangeDefault)
	if err != nil || v.Counters.Compacted < 1e9 {
		t.Errorf("got %+v, %v; want a revision above any that the lost replicas had", v.Counters, err)
	}
}

// If the cluster was created while the clocks were ahead, its age is negative, and cannot order revisions.
func TestEmptyRangeSkipsRevisionsOfEarlierRecoveries(t *testing.T) {
	d := store.FirstDescriptor(base.RangeDefault, base.KeyspaceDefault, 2)
	var previous base.Revision
	for range 2 {
		var err error
		d, err = desc.Recover(d, 1, nil)
		must(t, err)
		step := &clusterpb.Step{NodeId: 1, Descriptor_: d}
		eng := openStore(t, stoppedStore(t))
		tails, err := store.ReadTails(eng)
		must(t, err)
		defer tails.Close()
		skip := func(b engine.Batch, step *clusterpb.Step) error { return skipRevisions(b, step, -1) }
		_, err = store.Recover(eng, tails, []*clusterpb.Step{step}, skip, false)
		must(t, err)
		view, err := apply.ReadView(eng, base.RangeDefault)
		must(t, err)
		if got, want := view.Counters.Revision, previous+desc.RecoveryStep; got < want {
			t.Errorf("recovery %d: got revision %d, want at least %d", d.Recovery, got, want)
		}
		previous = view.Counters.Revision
	}
}

// appendUnapplied appends commands to the log of a range, as after a power failure that has lost their effects. Command
// i has the time i+1.
func appendUnapplied(t *testing.T, dir string, id base.RangeID, commands ...*kvpb.Command) {
	t.Helper()
	eng, _, err := OpenStopped(dir, false, slog.New(slog.DiscardHandler))
	must(t, err)
	b := eng.NewBatch()
	for i, cmd := range commands {
		e := &raftpb.Entry{Index: new(uint64(apply.InitialIndex + 1 + i)), Term: new(uint64(apply.InitialTerm))}
		if cmd == nil { // stands for a change of the replicas
			e.Type = raftpb.EntryConfChangeV2.Enum()
		} else {
			cmd.NowMicros = int64(i + 1)
			e.Data = raftgroup.EncodeProposal(raftgroup.ProposalID{Node: 2, Seq: uint64(i + 1)}, marshal(t, cmd))
		}
		must(t, b.Set(keys.RaftLogEntry(id, e.GetIndex()), marshal(t, e)))
	}
	wait, err := b.CommitSync()
	must(t, err)
	must(t, wait())
	b.Close()
	must(t, eng.Close())
}

func marshal(t *testing.T, m proto.Message) []byte {
	raw, err := proto.Marshal(m)
	must(t, err)
	return raw
}

// putAfter returns a command that puts a key if another one has the given revision.
func putAfter(t *testing.T, key, other string, revision int64) *kvpb.Command {
	return &kvpb.Command{Body: &kvpb.Command_Txn{Txn: marshal(t, &pb.TxnRequest{
		Compare: []*pb.Compare{
			{Key: []byte(other), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: revision}},
		},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}}},
	})}}
}

// Without the index entries that are only in the log, the plan would not recreate a lost range that the recovered index
// lists.
func TestSurveyListsUnappliedIndexEntries(t *testing.T) {
	dir := t.TempDir()
	eng, err := engine.OpenPebble(engine.PebbleConfig{Dir: dir})
	must(t, err)
	id, _, err := store.OpenIdentity(eng)
	must(t, err)
	id.ClusterId, id.NodeId = 7, 1
	const index base.RangeID = 2
	empty := eval.Counters{Revision: 1, Compacted: -1}
	ranges := []store.NewRange{{Descriptor: store.FirstDescriptor(index, base.KeyspaceMeta, 1), Counters: empty}}
	must(t, errors.Join(store.BootstrapRanges(eng, id, nil, ranges), eng.Close()))
	lost := store.FirstDescriptor(101, sharded, 2)
	publish := &kvpb.Command_PublishDescriptor{PublishDescriptor: &kvpb.PublishDescriptor{Descriptor_: lost}}
	appendUnapplied(t, dir, index, &kvpb.Command{Body: publish})
	if got := surveyed(t, dir).Indexed; len(got) != 1 || !proto.Equal(got[0], lost) {
		t.Errorf("got the index entries %v, want %v", got, lost)
	}
}

// The survivor knows a new keyspace only from the log of sys. Without a range, the keyspace would be unusable.
func TestPlanRecreatesKeyspaceThatOnlySysKnows(t *testing.T) {
	const ks, first = 200, 300
	record := func(state metapb.KeyspaceState) *kvpb.Command {
		rec := &metapb.KeyspaceRecord{Name: "new", KeyspaceId: ks, State: state}
		rec.First = store.FirstDescriptor(first, ks, 2)
		put := &pb.PutRequest{Key: sysrecords.KeyspaceKey(rec.Name), Value: marshal(t, rec)}
		txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}}
		return &kvpb.Command{Body: &kvpb.Command_Txn{Txn: marshal(t, txn)}}
	}
	var log []*kvpb.Command
	for _, state := range []metapb.KeyspaceState{
		metapb.KeyspaceState_KEYSPACE_STATE_CREATING,
		metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE,
		metapb.KeyspaceState_KEYSPACE_STATE_DROPPING,
	} {
		log = append(log, record(state))
		dir := stoppedStore(t)
		appendUnapplied(t, dir, base.RangeSys, log...)
		plan, err := recovery.Plan([]*clusterpb.Survey{surveyed(t, dir)}, []base.NodeID{2, 3})
		must(t, err)
		got := slices.ContainsFunc(plan.Steps, func(s *clusterpb.Step) bool {
			return s.Keyspace == "new" && s.Descriptor_.RangeId == first
		})
		if want := state == metapb.KeyspaceState_KEYSPACE_STATE_ACTIVE; got != want {
			t.Errorf("%s: the plan creates a range: got %t, want %t", state, got, want)
		}
	}
}

// Writes in the log must get the revisions that clients were told, or later comparisons with these revisions fail.
func TestRecoveryAppliesTheLogBeforeItSkipsRevisions(t *testing.T) {
	dir := stoppedStore(t)
	survey := surveyed(t, dir)
	split, err := apply.Split(survey.Replicas[1].Descriptor_, []byte("k"), 101)
	must(t, err)
	appendUnapplied(t, dir, 100, putAfter(t, "b", "a", 9), putAfter(t, "c", "b", 21), split, putAfter(t, "d", "c", 22))
	plan, err := recovery.Plan([]*clusterpb.Survey{surveyed(t, dir)}, []base.NodeID{2, 3})
	must(t, err)
	_, err = ApplyRecovery(dir, plan, false, slog.New(slog.DiscardHandler))
	must(t, err)
	want := `r100 ks107 [-∞, +∞) gen 1000005: 1000004@n1 next 1000005, lease holds ["a" "m"], keys a b c d m`
	if now := recoveredText(t, dir, 100); now != want {
		t.Errorf("got\n%s, want all writes, and no split:\n%s", now, want)
	}
}

// The commit of an intent that is left after a rejected split would return the range to a revision that the recovery
// has marked as compacted.
func TestRecoveryDiscardsIntentAfterRejectedSplit(t *testing.T) {
	dir := stoppedStore(t)
	split, err := apply.Split(surveyed(t, dir).Replicas[1].Descriptor_, []byte("k"), 101)
	must(t, err)
	prepare := &kvpb.TxnPrepare{
		Id: &kvpb.TxnID{Node: 2, Seq: 1}, Anchor: []byte("a"), Start: []byte("a"), End: []byte("c"),
		Part: putAfter(t, "b", "a", 9).GetTxn(),
	}
	appendUnapplied(t, dir, 100, split, &kvpb.Command{Body: &kvpb.Command_TxnPrepare{TxnPrepare: prepare}})
	plan, err := recovery.Plan([]*clusterpb.Survey{surveyed(t, dir)}, []base.NodeID{2, 3})
	must(t, err)
	_, err = ApplyRecovery(dir, plan, false, slog.New(slog.DiscardHandler))
	must(t, err)
	if v, err := apply.ReadView(openStore(t, dir), 100); err != nil || v.Intents != nil {
		t.Errorf("got %+v, error %v; want a range without an intent", v, err)
	}
}

// The applied descriptor has a quorum of survivors, but the log ends with a change that may take it away.
func TestPlanRecoversRangeWithUnappliedChange(t *testing.T) {
	dir := stoppedStore(t)
	planned := func() bool {
		s := surveyed(t, dir)
		other := &clusterpb.Survey{ClusterId: s.ClusterId, NodeId: 2}
		plan, err := recovery.Plan([]*clusterpb.Survey{s, other}, []base.NodeID{3})
		must(t, err)
		return slices.ContainsFunc(plan.Steps, func(s *clusterpb.Step) bool { return s.Descriptor_.RangeId == 100 })
	}
	appendUnapplied(t, dir, 100, putAfter(t, "b", "a", 9))
	if planned() {
		t.Error("with a write in its log, a range that has a quorum is recovered")
	}
	dir = stoppedStore(t)
	appendUnapplied(t, dir, 100, putAfter(t, "b", "a", 9), nil)
	if !planned() {
		t.Error("with a change of its replicas in its log, the range is not recovered")
	}
}

func TestSnapshotOfOneStoreReportsOnlyWritesThatItHas(t *testing.T) {
	dir := stoppedStore(t)
	appendUnapplied(t, dir, 100, putAfter(t, "b", "a", 9))
	eng := openStore(t, dir)
	b := eng.NewBatch()
	must(t, b.Delete(keys.RaftReplicaID(base.RangeSys))) // without sys, the keyspace needs no record
	must(t, b.CommitNoSync())
	var file bytes.Buffer
	must(t, SaveLocal(t.Context(), eng, nil, &kvpb.Beginning{OnlyNode: 1}, &file))
	var saved []*kvpb.ReplicaCopy
	_, err := snapfile.Read(&file, &snapfile.Visitor{Keyspace: func(k *kvpb.Keyspace) error {
		saved = append(saved, k.Replicas...)
		return nil
	}})
	if err != nil || len(saved) != 1 || saved[0].LastWriteUnixMicros != 0 {
		t.Errorf("got %v, %v; want one replica without a last write, because that is only in the log", saved, err)
	}
}

// The ranges that have survived a drop do not cover their keyspace. That must not prevent the recovery of other
// keyspaces, nor create ranges.
func TestPlanAcceptsRestOfDroppedKeyspace(t *testing.T) {
	dir := stoppedStore(t)
	fillsGap := func() bool {
		s := surveyed(t, dir)
		for _, r := range s.Replicas {
			if r.Descriptor_.RangeId == 100 {
				r.Descriptor_.End = []byte("x")
			}
		}
		plan, err := recovery.Plan([]*clusterpb.Survey{s}, []base.NodeID{2, 3})
		must(t, err)
		return string(plan.Steps[len(plan.Steps)-1].Descriptor_.Start) == "x"
	}
	if !fillsGap() {
		t.Error("without a tombstone: got a plan that leaves a gap")
	}
	eng, _, err := OpenStopped(dir, false, slog.New(slog.DiscardHandler))
	must(t, err)
	b := eng.NewBatch()
	must(t, b.Set(keys.Data(nil, base.KeyspaceSys, sysrecords.TombstoneKey(sharded), 9),
		eval.AppendRecord(nil, &eval.Record{Create: 9, Mod: 9, Version: 1})))
	must(t, b.CommitNoSync())
	must(t, eng.Close())
	if fillsGap() {
		t.Error("with a tombstone: got a new range in the dropped keyspace")
	}
}
