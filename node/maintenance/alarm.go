package maintenance

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/node/sysrecords"
)

// Alarms implements etcd's alarms. They are records in `sys`, one per member and type. Every node learns of changes
// with the response to its heartbeat, within about a second. Before a node rejects a request, it confirms that the
// alarm is still raised. Each node monitors the size of its own store, and raises NOSPACE for itself above the quota.
// An operator clears an alarm; it is raised again if its cause persists.

// AlarmList holds alarms. membership.Members implements it.
type AlarmList interface {
	Alarms() []*pb.AlarmMember
	SetAlarms([]*pb.AlarmMember)
}

// alarmList implements AlarmList.
type alarmList struct {
	known atomic.Pointer[[]*pb.AlarmMember]
}

func (l *alarmList) SetAlarms(all []*pb.AlarmMember) { l.known.Store(&all) }

func (l *alarmList) Alarms() []*pb.AlarmMember {
	if k := l.known.Load(); k != nil {
		return *k
	}
	return nil
}

// AlarmsConfig configures Alarms.
type AlarmsConfig struct {
	Node    base.NodeID
	Cluster sysrecords.KV
	// List holds the latest known alarms. Heartbeats update it too. If it is nil, NewAlarms creates a private list.
	List AlarmList
	// Quota is the maximum size of the store on disk in bytes; 0 is unlimited. Used returns the current size.
	Quota  int64
	Used   func() int64
	Logger *slog.Logger
}

// Alarms holds the alarms known to this node, and monitors the size of its store.
type Alarms struct {
	cfg       AlarmsConfig
	overQuota atomic.Bool // this node's store is above its quota
	// lastRead has the alarms of the last read of `sys`. They are kept apart from cfg.List, which the response to a
	// heartbeat may overwrite with older alarms.
	lastRead alarmList

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup
}

// NewAlarms returns the alarms. Start starts the monitoring.
func NewAlarms(cfg AlarmsConfig) *Alarms {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	if cfg.List == nil {
		cfg.List = &alarmList{}
	}
	a := &Alarms{cfg: cfg}
	a.ctx, a.cancel = context.WithCancel(context.Background())
	return a
}

// Start starts monitoring the size of the store if it has a quota.
func (a *Alarms) Start() {
	if a.cfg.Quota > 0 {
		a.wg.Go(a.run)
	}
}

// Stop stops the monitoring.
func (a *Alarms) Stop() {
	a.cancel()
	a.wg.Wait()
}

// Raised returns the latest alarms known to this node. They must not be modified.
func (a *Alarms) Raised() []*pb.AlarmMember { return a.cfg.List.Alarms() }

// Admit returns an error if an alarm forbids a client's write, as in etcd. grows is set if the write adds data. Before
// Admit rejects a write, it reads the alarms again unless ctx has ended, so that writes succeed on all nodes as soon as
// an alarm is cleared.
func (a *Alarms) Admit(ctx context.Context, grows bool) error {
	refusal := cmp.Or(a.refusal(a.Raised(), grows), a.refusal(a.lastRead.Alarms(), grows))
	if refusal == nil || ctx.Err() != nil {
		return refusal
	}
	all, err := a.get(ctx, &pb.AlarmRequest{})
	if err != nil {
		return refusal
	}
	return a.refusal(all, grows)
}

func (a *Alarms) refusal(raised []*pb.AlarmMember, grows bool) error {
	full := a.overQuota.Load()
	for _, m := range raised {
		switch m.Alarm {
		case pb.AlarmType_CORRUPT:
			return rpctypes.ErrGRPCCorrupt
		case pb.AlarmType_NOSPACE:
			full = true
		}
	}
	if full && grows {
		return rpctypes.ErrGRPCNoSpace
	}
	return nil
}

// Alarm executes an alarm request and returns the affected alarms, as in etcd.
func (a *Alarms) Alarm(ctx context.Context, req *pb.AlarmRequest) ([]*pb.AlarmMember, error) {
	switch req.Action {
	case pb.AlarmRequest_GET:
		return a.get(ctx, req)
	case pb.AlarmRequest_ACTIVATE:
		if req.Alarm == pb.AlarmType_NONE {
			return nil, nil
		}
		m := &pb.AlarmMember{MemberID: req.MemberID, Alarm: req.Alarm}
		return []*pb.AlarmMember{m}, a.raise(ctx, m)
	case pb.AlarmRequest_DEACTIVATE:
		return a.clear(ctx, req)
	}
	return nil, nil
}

// get returns the alarms from `sys`, or the latest known ones if `sys` is unavailable, since monitoring relies on them.
func (a *Alarms) get(ctx context.Context, req *pb.AlarmRequest) ([]*pb.AlarmMember, error) {
	readCtx, cancel := context.WithTimeout(ctx, base.HeartbeatTimeout)
	defer cancel()
	all, err := a.read(readCtx)
	if err != nil {
		if ctx.Err() != nil {
			return nil, err
		}
		all = a.Raised()
	}
	return matching(req, all), nil
}

// matching returns a new list of the alarms that a request concerns. A request without a member concerns the alarms of
// all members.
func matching(req *pb.AlarmRequest, all []*pb.AlarmMember) (out []*pb.AlarmMember) {
	for _, m := range all {
		if (req.MemberID == 0 || req.MemberID == m.MemberID) &&
			(req.Alarm == pb.AlarmType_NONE || req.Alarm == m.Alarm) {
			out = append(out, m)
		}
	}
	return out
}

// read returns the alarms in `sys`, and caches them. The list is shared, and must not be modified.
func (a *Alarms) read(ctx context.Context) ([]*pb.AlarmMember, error) {
	start, end := sysrecords.AlarmSpan()
	kvs, err := sysrecords.List(ctx, a.cfg.Cluster, start, end)
	if err != nil {
		return nil, err
	}
	var raw [][]byte
	for _, kv := range kvs {
		raw = append(raw, kv.Value)
	}
	all, err := sysrecords.Alarms(raw)
	if err == nil {
		a.cfg.List.SetAlarms(all)
		a.lastRead.SetAlarms(all)
	}
	return all, err
}

// raise stores an alarm. It is idempotent.
func (a *Alarms) raise(ctx context.Context, m *pb.AlarmMember) error {
	key := sysrecords.AlarmKey(m)
	var t sysrecords.Txn
	t.IfAbsent(key)
	t.PutMessage(key, m)
	done, err := t.Commit(ctx, a.cfg.Cluster)
	if err == nil {
		_, err = a.read(ctx)
	}
	if done && err == nil {
		a.cfg.Logger.Warn("alarm raised", "alarm", m.Alarm, "node", base.NodeID(m.MemberID))
	}
	return err
}

// clear deletes the matching alarms. It is idempotent.
func (a *Alarms) clear(ctx context.Context, req *pb.AlarmRequest) ([]*pb.AlarmMember, error) {
	all, err := a.read(ctx)
	if err != nil {
		return nil, err
	}
	all = matching(req, all)
	if len(all) == 0 {
		return nil, nil
	}
	var t sysrecords.Txn
	for _, m := range all {
		t.Delete(sysrecords.AlarmKey(m))
	}
	if _, err := t.Commit(ctx, a.cfg.Cluster); err != nil {
		return nil, err
	}
	for _, m := range all {
		a.cfg.Logger.Info("alarm cleared", "alarm", m.Alarm, "node", base.NodeID(m.MemberID))
	}
	_, err = a.read(ctx)
	return all, err
}

// run checks the quota periodically.
func (a *Alarms) run() {
	lastError := ""
	for {
		select {
		case <-periodic.After(a.cfg.Node, quotaInterval):
		case <-a.ctx.Done():
			return
		}
		err := a.checkQuota()
		if err == nil {
			lastError = ""
		} else if a.ctx.Err() == nil && err.Error() != lastError {
			lastError = err.Error()
			a.cfg.Logger.Warn("cannot raise the NOSPACE alarm, so only this node rejects writes; trying again",
				"error", err)
		}
	}
}

// checkQuota raises this node's alarm if its store is too large and the alarm is not active.
func (a *Alarms) checkQuota() error {
	over := a.cfg.Used() > a.cfg.Quota
	if a.overQuota.Swap(over) != over {
		a.cfg.Logger.Info("store size crossed the quota", "above", over, "bytes", a.cfg.Used(), "quota", a.cfg.Quota)
	}
	own := &pb.AlarmMember{MemberID: uint64(a.cfg.Node), Alarm: pb.AlarmType_NOSPACE}
	if !over || slices.ContainsFunc(a.Raised(), func(m *pb.AlarmMember) bool { return proto.Equal(m, own) }) {
		return nil
	}
	ctx, cancel := context.WithTimeout(a.ctx, base.RequestTimeout)
	defer cancel()
	err := a.raise(ctx, own)
	var ambiguous *base.Ambiguous
	if errors.As(err, &ambiguous) {
		return nil // the next check shows whether the alarm was stored
	}
	return err
}
