package etcd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// server keeps the local member of one cluster running. Its directory has etcd's data and log, and the latest
// placement.
type server struct {
	cfg        *Config
	name       string // of the shard
	dir        string
	data       *datadir.Dir
	virtualIPs []netip.Addr
	log        *slog.Logger
	warnings   *health.Warnings // of the router
	traffic    *health.Traffic  // of the whole storage
	stop       func()
	launcher   process.Launcher // without a pid file, so no server outlives its agent
	// memberUnused is true if no process can have voted with the member id that the cluster lists for this address: the
	// address was seen without a member, and the local etcd has not run since. Only the goroutine that start launches
	// uses this field, rolledBack and launcher.
	memberUnused bool
	rolledBack   bool // the last etcd has exited because its log lacks entries that it had acknowledged

	requests trafficReader // of the running etcd; only poll uses it

	membershipMu sync.Mutex // held while the leader changes members
	confirmed    placement  // from the last call of Confirm; the leader changes members only towards this placement

	saving sync.Mutex // serializes save

	mu          sync.Mutex // never held during I/O
	silentPolls int        // the polls in a row that the running etcd has not answered
	placement   placement  // from the last call of Follow
	voters      int        // the number of voters that the local member last reported, or 0 if unknown
	state       string     // as in health.Report
	answeredAt  time.Time  // when the running etcd last answered, or was started
	status      shard.Status
	exit        string           // why etcd last exited
	failure     string           // exit, until the next Follow
	found       shard.Conditions // by the last poll
	outage      outage
	notify      func()
}

var errDataLost = errors.New("the data directory has disappeared")

var errRolledBack = errors.New("its data is older than what it has acknowledged, so the member will join again")

// bootstrapMarker exists while a member may bootstrap. etcd prepares its first WAL in wal.tmp, which it empties first
// and then renames. So etcd itself deletes the marker before the member can vote, and a member that later loses its
// data cannot bootstrap a second time.
const bootstrapMarker = "data/member/wal.tmp/bootstrap"

// start runs etcd until stop is called.
func (s *server) start() {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	router := s.startRouter()
	s.stop = func() {
		cancel()
		wg.Wait()
		router.Close()
	}
	wg.Go(func() {
		if s.hasData() {
			s.run(ctx, nil /* flags */)
		}
		for lastReason := ""; ctx.Err() == nil; pause(ctx, retryInterval) {
			if flags, err := s.prepare(ctx); err == nil {
				s.run(ctx, flags)
				s.backOff(ctx, s.launcher.Delay()-retryInterval) // the loop itself waits for retryInterval
			} else if err.Error() != lastReason && ctx.Err() == nil {
				lastReason = err.Error()
				s.log.Info("waiting to join", "reason", err)
			}
		}
	})
}

// backOff delays the next start of a server that keeps failing, because each start may make the leader change its
// members and send a snapshot. Follow clears the reported failure, so backOff keeps setting it again.
func (s *server) backOff(ctx context.Context, d time.Duration) {
	for until := time.Now().Add(d); time.Now().Before(until) && ctx.Err() == nil; {
		pause(ctx, retryInterval)
		s.update(func(*shard.Status) { s.failure = s.exit })
	}
}

// prepare returns the flags with which etcd may start: none if it restarts from its data. An error explains why etcd
// must not start yet.
func (s *server) prepare(ctx context.Context) ([]string, error) {
	p := s.currentPlacement()
	// Cairn changes no members before it knows a leader, so all members bootstrap with the same list of peers.
	if _, err := os.Stat(s.path(bootstrapMarker)); err == nil && p.Epoch == 0 {
		return append(p.initialCluster("new", p.peerURLs()), fmt.Sprint("--initial-cluster-token=", p.GroupID)), nil
	}
	v, err := survey(ctx, p)
	if err != nil && s.hasData() { // start anyway: the quorum may depend on this member
		return nil, ctx.Err()
	} else if err != nil {
		return nil, err
	}
	m := v.member(p.Self)
	switch neverServed := m.GetIsLearner() && m.Name == ""; {
	case m == nil:
		s.memberUnused = true
		return nil, errors.New("the leader has not added this member")
	case s.hasData() && !neverServed && !s.rolledBack:
		return nil, nil
	case !s.memberUnused || !neverServed: // an earlier process may have voted with this member id
		if err := v.remove(ctx, m); err != nil {
			return nil, err
		}
		s.memberUnused = true
		return nil, fmt.Errorf("member %x had lost data, and was removed", m.ID)
	}
	var peerURLs []string
	for _, o := range v.members {
		peerURLs = append(peerURLs, o.PeerURLs[0])
		// A joining etcd asks an arbitrary member for its own id, so no member may still list the previous id.
		if r := p.replicaAt(o.PeerURLs[0]); r != nil && v.status[r.PeerURL] != nil {
			known, _ := membersOf(ctx, *r)
			if !slices.ContainsFunc(known, func(k *pb.Member) bool { return k.ID == m.ID }) {
				return nil, fmt.Errorf("%s does not know the new member", r.ClientURL)
			}
		}
	}
	_, err = s.data.Discard(isReplicated)
	return p.initialCluster("existing", peerURLs), err
}

// run runs etcd, and reports why it has stopped.
func (s *server) run(ctx context.Context, flags []string) {
	s.memberUnused = false
	s.log.Info("starting etcd", "flags", flags)
	logStart := fileSize(s.launcher.LogFile)
	err := s.supervise(ctx, flags)
	s.rolledBack = ctx.Err() == nil && reportsRollback(s.launcher.LogFile, logStart)
	if s.rolledBack {
		err = errRolledBack
	}
	s.update(func(st *shard.Status) {
		s.exit, s.silentPolls, s.found = "", 0, nil
		s.state = health.StateStopped
		st.Election.Leader, st.Followers, st.Held = 0, nil, shard.Held{Missing: errors.Is(err, errDataLost)}
		if !errors.Is(err, context.Canceled) && !s.placement.Self.Leaving { // a member exits when it is removed
			s.log.Warn("etcd has stopped", "reason", err)
			s.exit = fmt.Sprint("etcd has stopped: ", err)
			s.failure = s.exit
			s.outage.onExit(s.exit)
		}
	})
}

// reportsRollback reports whether etcd's log, after an offset, ends with the panic of a member whose disk was rolled
// back. The leader remembers what the member has acknowledged, so each restart would end in the same panic.
func reportsRollback(logFile string, offset int64) bool {
	f, err := os.Open(logFile)
	if err != nil {
		return false
	}
	defer f.Close()
	tail := make([]byte, maxPanicBytes)
	n, _ := f.ReadAt(tail, max(offset, fileSize(logFile)-maxPanicBytes)) // the tail may be shorter
	return bytes.Contains(tail[:n], []byte("is out of range [lastIndex("))
}

// fileSize returns 0 if the file does not exist.
func fileSize(path string) int64 {
	if info, err := os.Stat(path); err == nil {
		return info.Size()
	}
	return 0
}

// supervise starts etcd, and polls it until it exits or must stop. It returns the reason.
func (s *server) supervise(ctx context.Context, flags []string) error {
	// Save the placement again, because the whole directory may have disappeared.
	if err := s.save(); err != nil {
		return err
	}
	if err := disk.MkdirAll(s.path("data")); err != nil {
		return err
	}
	s.data.Claim(labelEpoch, !s.data.HasFiles())
	p, err := s.launcher.Start(ctx, s.command(flags))
	if err != nil {
		return err
	}
	s.update(func(*shard.Status) {
		s.state, s.answeredAt = health.StateConnecting, time.Now()
		s.outage.onStart(time.Now())
	})
	s.requests = trafficReader{}
	running, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		for ; running.Err() == nil; pause(running, pollInterval) {
			if err := s.poll(running, p); err != nil {
				stop(err)
			}
		}
	})
	select {
	case <-p.Exited():
		stop(p.Err())
	case <-running.Done():
		_ = p.Stop(context.WithoutCancel(ctx), stopTimeout) // it fails only if its context ends
	}
	return context.Cause(running)
}

func (s *server) command(flags []string) *exec.Cmd {
	p := s.currentPlacement()
	self, name, listen := p.Self, p.name(), p.Self.ClientURL
	if len(s.virtualIPs) > 0 { // a follower cannot bind to an address that it does not have yet
		listen = fmt.Sprint("http://0.0.0.0:", self.clientAddress().Port())
	}
	cmd := exec.Command(s.cfg.Program, slices.Concat(s.cfg.Flags, []string{
		"--name=" + name, "--data-dir=" + s.path("data"), "--pre-vote",
		"--metrics=extensive", // adds the durations of requests
		"--listen-client-urls=" + listen, "--advertise-client-urls=" + self.ClientURL,
		"--listen-peer-urls=" + self.PeerURL, "--initial-advertise-peer-urls=" + self.PeerURL,
		// etcd must not create a new cluster if its data has just disappeared. A bootstrap overrides this flag.
		"--initial-cluster-state=existing",
		// The strict check refuses a learner while a voter is down; view.remove checks the quorum instead.
		"--strict-reconfig-check=false",
	}, flags)...)
	cmd.Env = append(os.Environ(), "NO_PROXY=*") // the members must reach each other directly
	return cmd
}

// poll reads the status of etcd. On the leader it also continues the change of members. It returns an error if etcd
// must stop.
func (s *server) poll(ctx context.Context, etcd *process.Process) error {
	p := s.currentPlacement()
	own, err := statusOf(ctx, p.Self)
	if err != nil {
		return s.onSilence(etcd)
	}
	if !s.hasData() { // etcd would continue to acknowledge writes to deleted files
		return errDataLost
	}
	if own.Leader != 0 && s.data.IsFamiliar() {
		s.data.SetLabel(labelEpoch, datadir.Redundant)
	}
	var members []*pb.Member
	if !own.IsLearner {
		members, _ = membersOf(ctx, p.Self) // after an error, no leader is reported
	}
	leads := own.Leader == own.Header.MemberId
	snapshot := incomingSnapshot(s.path("data/member/snap"))
	s.update(func(st *shard.Status) {
		term := shard.Epoch(own.RaftTerm)
		st.Election, st.Bytes = shard.Election{Term: term}, own.DbSize
		st.Usage.Needs = needs(own.DbSize)
		s.silentPolls = 0
		s.outage.onAnswer(time.Now())
		s.state, s.answeredAt = stateOf(own, p.Self), time.Now()
		s.found = snapshot
		for _, text := range own.Errors {
			s.found = append(s.found, describeError(text, p.Self.ClientURL, own.Header.Revision))
		}
		st.Held = shard.Held{Position: shard.Position{Epoch: term, Offset: own.RaftAppliedIndex}, Whole: true}
		for _, m := range members {
			// etcd reads own.Leader between Header.RaftTerm and RaftTerm. If the terms differ, the leader may belong to
			// the earlier one.
			if r := p.replicaAt(m.PeerURLs[0]); r != nil && m.ID == own.Leader && own.Header.RaftTerm == own.RaftTerm {
				st.Election.Leader = r.ID
			}
		}
		if members != nil {
			s.voters = len(voters(members))
		}
		if !leads {
			st.Followers = nil
		}
	})
	if leads {
		s.lead(ctx, p)
	}
	if counters, ok := s.requests.read(ctx, p.Self.ClientURL); ok {
		s.traffic.Record(s.currentStatus().ID, counters, true /* serves */)
	}
	return nil
}

// stateOf returns the health.Report.State of a member that has answered.
func stateOf(own *clientv3.StatusResponse, self replica) string {
	switch {
	case own.Leader == own.Header.MemberId:
		return health.StatePrimary
	case own.Leader == 0:
		return health.StateConnecting
	case self.Observer:
		return health.StateObserver
	case own.IsLearner:
		return health.StateCloning
	}
	return health.StateStandby
}

// lead reports the progress of the followers, and adds and promotes those that join after Confirm has returned.
func (s *server) lead(ctx context.Context, p placement) {
	s.membershipMu.Lock()
	defer s.membershipMu.Unlock()
	v, err := survey(ctx, p)
	if err != nil {
		return
	}
	if v.leader.ID == p.Self.ID {
		s.requests.ownReads++
	}
	s.update(func(st *shard.Status) { st.Followers = v.followers(p) })
	if changed, err := v.reconcile(ctx, s.confirmed); changed && err != nil {
		s.log.Info("cannot change members", "reason", err)
	}
}

// leave removes the local member before Drop stops it, so that no dead voter counts in etcd's quorum. That is needed
// only if Cairn lowers the number of voters: if the member was replaced, Confirm has removed it already. With minVoters
// or fewer the whole group is being dropped, and no quorum will remain to remove the last members.
func (s *server) leave(ctx context.Context) error {
	s.mu.Lock()
	p, n := s.placement, s.voters
	s.mu.Unlock()
	if n == 0 {
		n = len(p.Replicas)
	}
	if n <= minVoters || !p.Self.Voter {
		return nil
	}
	v, err := survey(ctx, p)
	if errors.Is(err, errGroupDropped) {
		return nil
	}
	if err != nil || v.member(p.Self) == nil {
		return err
	}
	return v.remove(ctx, v.member(p.Self))
}

func (s *server) follow(p placement, notify func()) error {
	if err := s.setPlacement(p, notify); err != nil {
		return err
	}
	return s.save()
}

func (s *server) setPlacement(p placement, notify func()) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch old := s.placement; {
	case old.Self.ID != 0 && old.Self.ID != p.Self.ID:
		return fmt.Errorf("%s belongs to replica %d, not %d, as after cairn recover: keep it, because it may be the "+
			"last copy, and see docs/how-to/etcd-agent.md", s.dir, old.Self.ID, p.Self.ID)
	case old.GroupID != 0 && old.GroupID != p.GroupID:
		return fmt.Errorf("%s belongs to an earlier group with this name: stop the agent, and move it away", s.dir)
	case p.Generation < old.Generation:
		return fmt.Errorf("generation %d is outdated", p.Generation)
	}
	s.placement, s.notify, s.failure, s.status.Held.Missing = p, notify, "", false
	return nil
}

func (s *server) currentPlacement() placement {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.placement
}

// update changes the status under s.mu, and notifies Cairn of the changes that Cairn may have to act on.
func (s *server) update(f func(*shard.Status)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	old, st, conditions := s.status, &s.status, s.conditions()
	f(st)
	if st.Election != old.Election || !s.conditions().SameKinds(conditions) ||
		!slices.Equal(st.Followers, old.Followers) {
		s.notify()
	}
}

func (s *server) notifyCairn() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.notify()
}

// conditions returns those of the server, without the router's warnings. s.mu is held.
func (s *server) conditions() shard.Conditions {
	return append(shard.Failed(cmp.Or(s.failure, s.outage.reason)), s.found...)
}

// save replaces the stored placement atomically and durably.
func (s *server) save() error {
	s.saving.Lock()
	defer s.saving.Unlock()
	text, err := json.Marshal(s.currentPlacement())
	if err := errors.Join(err, disk.MkdirAll(s.dir)); err != nil {
		return err
	}
	_, err = disk.WriteFile(s.path("placement.json"), string(text)+"\n")
	return err
}

func (s *server) load() error {
	data, err := os.ReadFile(s.path("placement.json"))
	if err != nil {
		return err
	}
	return json.Unmarshal(data, &s.placement)
}

// hasData reports whether etcd's log may exist. An unreadable one does not count as lost.
func (s *server) hasData() bool {
	files, err := os.ReadDir(s.path("data/member/wal"))
	return len(files) > 0 || err != nil && !errors.Is(err, os.ErrNotExist)
}

func (s *server) path(name string) string { return filepath.Join(s.dir, name) }

func pause(ctx context.Context, d time.Duration) { _ = tasks.Wait(ctx, d) }
