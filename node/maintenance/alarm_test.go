package maintenance

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
)

// sys is the keyspace `sys`, with the operations that this package uses.
type sys struct {
	mu  sync.Mutex
	rev int64
	kvs []*mvccpb.KeyValue // ordered
	err error              // returned by all calls, if set
}

func (s *sys) Range(_ context.Context, _ base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	resp := &pb.RangeResponse{}
	for _, kv := range s.kvs {
		if bytes.Compare(kv.Key, req.Key) >= 0 && bytes.Compare(kv.Key, req.RangeEnd) < 0 {
			resp.Kvs = append(resp.Kvs, kv)
		}
	}
	return resp, s.err
}

func (s *sys) Write(_ context.Context, _ base.KeyspaceID, _ []byte, cmd *kvpb.Command) (proto.Message, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	txn := &pb.TxnRequest{}
	if err := proto.Unmarshal(cmd.GetTxn(), txn); err != nil || s.err != nil {
		return nil, errors.Join(err, s.err)
	}
	at := func(key []byte) (int, bool) {
		return slices.BinarySearchFunc(s.kvs, key, func(kv *mvccpb.KeyValue, key []byte) int {
			return bytes.Compare(kv.Key, key)
		})
	}
	for _, c := range txn.Compare {
		if i, found := at(c.Key); found && s.kvs[i].ModRevision != c.GetModRevision() ||
			!found && c.GetModRevision() != 0 {
			return &pb.TxnResponse{}, nil
		}
	}
	s.rev++
	for _, op := range txn.Success {
		if put := op.GetRequestPut(); put != nil {
			i, _ := at(put.Key)
			s.kvs = slices.Insert(s.kvs, i, &mvccpb.KeyValue{Key: put.Key, Value: put.Value, ModRevision: s.rev})
		} else if i, found := at(op.GetRequestDeleteRange().Key); found {
			s.kvs = slices.Delete(s.kvs, i, i+1)
		}
	}
	return &pb.TxnResponse{Succeeded: true}, nil
}

func (s *sys) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = err
}

// expectAlarms executes a request and checks the alarms that it returns.
func expectAlarms(t *testing.T, name string, a *Alarms, req *pb.AlarmRequest, want ...string) {
	t.Helper()
	all, err := a.Alarm(t.Context(), req)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	var got []string
	for _, m := range all {
		got = append(got, fmt.Sprintf("%s of n%d", m.Alarm, m.MemberID))
	}
	if !slices.Equal(got, want) {
		t.Errorf("%s: got alarms %q, want %q", name, got, want)
	}
}

// expectAdmit checks whether the node admits writes that add data, and writes that do not.
func expectAdmit(t *testing.T, name string, a *Alarms, growing, other error) {
	t.Helper()
	if got := a.Admit(t.Context(), true); got != growing {
		t.Errorf("%s: write that adds data: got error %v, want %v", name, got, growing)
	}
	if got := a.Admit(t.Context(), false); got != other {
		t.Errorf("%s: write that adds no data: got error %v, want %v", name, got, other)
	}
}

// The node that executes a request applies it at once. Other nodes learn of it later.
func TestAlarmRequests(t *testing.T) {
	s := &sys{}
	a, other := NewAlarms(AlarmsConfig{Node: 1, Cluster: s}), NewAlarms(AlarmsConfig{Node: 2, Cluster: s})
	raise := func(member uint64, kind pb.AlarmType) *pb.AlarmRequest {
		return &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: member, Alarm: kind}
	}
	expectAlarms(t, "list without alarms", a, &pb.AlarmRequest{})
	expectAlarms(t, "raise an alarm without a type", a, raise(1, pb.AlarmType_NONE))
	expectAlarms(t, "raise NOSPACE", a, raise(7, pb.AlarmType_NOSPACE), "NOSPACE of n7")
	expectAlarms(t, "raise NOSPACE again", a, raise(7, pb.AlarmType_NOSPACE), "NOSPACE of n7")
	expectAdmit(t, "NOSPACE", a, rpctypes.ErrGRPCNoSpace, nil)
	expectAdmit(t, "NOSPACE, on a node that has not learned of it", other, nil, nil)
	expectAlarms(t, "raise CORRUPT", a, raise(2, pb.AlarmType_CORRUPT), "CORRUPT of n2")
	expectAdmit(t, "CORRUPT", a, rpctypes.ErrGRPCCorrupt, rpctypes.ErrGRPCCorrupt)
	expectAlarms(t, "list on another node", other, &pb.AlarmRequest{}, "CORRUPT of n2", "NOSPACE of n7")
	expectAlarms(t, "list one type", a, &pb.AlarmRequest{Alarm: pb.AlarmType_CORRUPT}, "CORRUPT of n2")
	expectAlarms(t, "list one member", a, &pb.AlarmRequest{MemberID: 7}, "NOSPACE of n7")
	clearCorrupt := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 2, Alarm: pb.AlarmType_CORRUPT}
	expectAlarms(t, "clear CORRUPT", a, clearCorrupt, "CORRUPT of n2")
	expectAlarms(t, "clear CORRUPT again", a, clearCorrupt)
	expectAlarms(t, "list after CORRUPT was cleared", a, &pb.AlarmRequest{}, "NOSPACE of n7")
	s.fail(errors.New("no leader"))
	expectAlarms(t, "list while sys is unavailable", a, &pb.AlarmRequest{}, "NOSPACE of n7")
	if _, err := a.Alarm(t.Context(), clearCorrupt); err == nil {
		t.Error("clear CORRUPT while sys is unavailable: got no error")
	}
}

// Heartbeats bring the alarms late, and may bring them after a newer read.
func TestAdmitIgnoresOutdatedAlarms(t *testing.T) {
	s, list := &sys{}, &alarmList{}
	a := NewAlarms(AlarmsConfig{Node: 1, Cluster: s, List: list})
	list.SetAlarms([]*pb.AlarmMember{{MemberID: 2, Alarm: pb.AlarmType_NOSPACE}})
	expectAdmit(t, "NOSPACE was cleared on another node", a, nil, nil)
	expectAlarms(t, "raise NOSPACE", a,
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 2, Alarm: pb.AlarmType_NOSPACE}, "NOSPACE of n2")
	list.SetAlarms(nil)
	expectAdmit(t, "a heartbeat was answered before NOSPACE was raised", a, rpctypes.ErrGRPCNoSpace, nil)
}

// Other requests use the list of alarms while one is being cleared, and after a request that matched none or failed.
func TestClearingAnAlarmKeepsTheKnownList(t *testing.T) {
	a := NewAlarms(AlarmsConfig{Node: 1, Cluster: &sys{}})
	expectAlarms(t, "raise NOSPACE", a,
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 2, Alarm: pb.AlarmType_NOSPACE}, "NOSPACE of n2")
	expectAlarms(t, "clear the alarm of another node", a, &pb.AlarmRequest{
		Action:   pb.AlarmRequest_DEACTIVATE,
		MemberID: 3,
		Alarm:    pb.AlarmType_NOSPACE,
	})
	if got := a.Raised(); len(got) != 1 || got[0].GetMemberID() != 2 {
		t.Fatalf("got the known alarms %v, want NOSPACE of n2", got)
	}
	expectAdmit(t, "NOSPACE", a, rpctypes.ErrGRPCNoSpace, nil)
}

// A failure to raise the alarm is logged once, and again if it returns after a success.
func TestReturningAlarmFailureIsLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &sys{}
		var logged bytes.Buffer
		a := NewAlarms(AlarmsConfig{
			Node:    3,
			Cluster: s,
			Quota:   100,
			Used:    func() int64 { return 101 },
			Logger:  slog.New(slog.NewTextHandler(&logged, nil)),
		})
		a.Start()
		for range 2 {
			s.fail(errors.New("no leader"))
			time.Sleep(4 * quotaInterval) // on the simulated clock of synctest
			synctest.Wait()
			s.fail(nil)
			time.Sleep(2 * quotaInterval)
			synctest.Wait()
			expectAlarms(t, "clear", a, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE}, "NOSPACE of n3")
		}
		a.Stop()
		if n := strings.Count(logged.String(), "cannot raise the NOSPACE alarm"); n != 2 {
			t.Errorf("got %d log messages about the failure, want 2:\n%s", n, logged.String())
		}
	})
}

// The alarm is raised again if the store is still above its quota after an operator has cleared it. A store that
// shrinks clears nothing. A node that cannot store its alarm rejects writes all the same.
func TestQuotaRaisesAlarm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &sys{}
		var used atomic.Int64
		a := NewAlarms(AlarmsConfig{Node: 3, Cluster: s, Quota: 100, Used: used.Load})
		a.Start()
		defer a.Stop()
		nextCheck := func() {
			time.Sleep(2 * quotaInterval) // on the simulated clock of synctest
			synctest.Wait()
		}
		used.Store(100)
		nextCheck()
		expectAlarms(t, "at the quota", a, &pb.AlarmRequest{})
		s.fail(errors.New("no leader"))
		used.Store(101)
		nextCheck()
		expectAdmit(t, "above the quota while sys is unavailable", a, rpctypes.ErrGRPCNoSpace, nil)
		if got := a.Raised(); len(got) != 0 {
			t.Errorf("above the quota while sys is unavailable: got alarms %v, want none", got)
		}
		s.fail(nil)
		nextCheck()
		expectAlarms(t, "above the quota", a, &pb.AlarmRequest{}, "NOSPACE of n3")
		clearNoSpace := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 3, Alarm: pb.AlarmType_NOSPACE}
		expectAlarms(t, "clear above the quota", a, clearNoSpace, "NOSPACE of n3")
		nextCheck()
		expectAlarms(t, "after the clear, still above the quota", a, &pb.AlarmRequest{}, "NOSPACE of n3")
		used.Store(50)
		nextCheck()
		expectAlarms(t, "below the quota", a, &pb.AlarmRequest{}, "NOSPACE of n3")
		expectAdmit(t, "below the quota, before the clear", a, rpctypes.ErrGRPCNoSpace, nil)
		expectAlarms(t, "clear below the quota", a, clearNoSpace, "NOSPACE of n3")
		nextCheck()
		expectAlarms(t, "after the clear, below the quota", a, &pb.AlarmRequest{})
		expectAdmit(t, "after the clear, below the quota", a, nil, nil)
	})
}
