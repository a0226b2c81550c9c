package etcd

import (
	"cmp"
	"context"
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

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/cairndb/cairn/agents/etcd/internal/wal"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/datadir"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
	"github.com/cairndb/cairn/shard/supervisor/tasks"
)

// server keeps the local member of one cluster running. Its directory has etcd's data and output, and the membership.
type server struct {
	cfg        *Config
	name       string // of the shard
	dir        string
	data       *datadir.Dir
	address    address
	virtualIPs []netip.Addr
	log        *slog.Logger
	warnings   *health.Warnings // of the router
	traffic    *health.Traffic  // of the whole storage
	stop       func()           // may be called more than once

	launcher process.Launcher // without a pid file, so no server outlives its agent; only run uses it
	tail     wal.Tail         // after create, only inspect uses it
	requests trafficReader    // only poll uses it
	stamps   stamps

	changing sync.Mutex // serializes change
	storing  sync.Mutex // serializes store

	mu          sync.Mutex // never held during I/O
	membership  membership
	silentPolls int       // the polls in a row that the running etcd has not answered
	state       string    // as in health.Report
	answeredAt  time.Time // when the running etcd last answered, or was started
	status      shard.RaftStatus
	lost        string           // why status.Lost is set
	failure     string           // why etcd has exited or cannot start, until it starts again
	found       shard.Conditions // by the last poll
	outage      outage
	// readdressFailure is why the member lacks the new addresses of its peers, until it has a leader.
	readdressFailure string
	notify           func()
}

// start runs etcd until stop is called. When it returns, the status describes the member's log.
func (s *server) start() {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	s.inspect(false /* isRunning */)
	router := s.startRouter()
	s.stop = sync.OnceFunc(func() {
		cancel()
		wg.Wait()
		router.Close()
		s.stamps.close()
	})
	wg.Go(func() {
		s.stamps.awaitStart(ctx)
		for ; ctx.Err() == nil; pause(ctx, retryInterval) {
			if s.currentMembership().Paused { // the operator may be working on the files
				s.onObstacle(fmt.Errorf("etcd is stopped, and the shard is paused: run cairn shard resume %s", s.name))
				continue
			}
			if s.inspect(false /* isRunning */) != "" || s.launcher.Delay() > 0 {
				continue
			}
			flags, err := s.prepare(ctx)
			if err == nil {
				s.run(ctx, flags)
				continue
			}
			s.onObstacle(err)
			if s.currentMembership().isRecovering() || errors.Is(err, errAddressTaken) {
				pause(ctx, recoveryInterval)
			}
		}
	})
}

// run runs etcd, and reports why it has stopped.
func (s *server) run(ctx context.Context, flags []string) {
	s.log.Info("starting etcd", "flags", flags)
	outputStart := fileSize(s.launcher.LogFile)
	err := s.supervise(ctx, flags)
	if moved, ok := errors.AsType[*movedPeers](err); ok {
		s.onExit(context.Canceled, nil /* output */)
		s.readdress(moved.peers)
		return
	}
	output := readOutput(s.launcher.LogFile, outputStart)
	s.onExit(err, output)
	if ctx.Err() != nil {
		return
	}
	if lost := s.diagnose(ctx, output); lost != "" {
		if err := s.markLost(lost); err != nil {
			s.log.Warn("cannot store the member", "error", err)
		}
	}
}

// supervise starts etcd, and watches it until it exits or must stop. It returns the reason.
func (s *server) supervise(ctx context.Context, flags []string) error {
	s.data.Claim(labelEpoch, !s.data.HasFiles())
	p, err := s.launcher.Start(ctx, s.command(flags))
	if err != nil {
		return err
	}
	s.update(func(*shard.RaftStatus) {
		s.state, s.answeredAt = health.StateConnecting, time.Now()
		s.failure, s.found = "", nil
		s.outage.onStart(time.Now())
	})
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
	wg.Go(func() { // apart from the polls, because the disk may hang
		for ; running.Err() == nil; pause(running, pollInterval) {
			if lost := s.inspect(true /* isRunning */); lost != "" {
				stop(errors.New(lost)) // etcd would continue to acknowledge writes to deleted files
			}
		}
	})
	wg.Go(func() { stop(s.watchAddresses(running)) })
	select {
	case <-p.Exited():
		stop(p.Err())
	case <-running.Done():
		_ = p.Stop(context.WithoutCancel(ctx), stopTimeout) // it fails only if its context ends
	}
	return context.Cause(running)
}

func (s *server) command(flags []string) *exec.Cmd {
	m := s.currentMembership()
	listen, peers := s.address.clientURL(), "http://"+s.address.forPeers().String()
	if len(s.virtualIPs) > 0 { // a follower cannot bind to an address that it does not have yet
		listen = fmt.Sprint("http://0.0.0.0:", s.address.Port())
	}
	if flags == nil { // etcd must not create a new cluster if its data has just disappeared
		flags = []string{"--initial-cluster-state=existing", "--initial-advertise-peer-urls=" + peers}
	}
	cmd := exec.Command(s.cfg.Program, slices.Concat(s.cfg.Flags, []string{
		"--name=" + m.name(m.Member), "--data-dir=" + s.path("data"), "--pre-vote",
		"--metrics=extensive", // adds the durations of requests
		"--listen-client-urls=" + listen, "--advertise-client-urls=" + s.address.clientURL(),
		"--listen-peer-urls=" + peers,
		// The strict check refuses a learner while a voter is down. Cairn checks the quorum instead.
		"--strict-reconfig-check=false",
	}, flags)...)
	cmd.Env = append(os.Environ(), "NO_PROXY=*") // the members must reach each other directly
	return cmd
}

// poll reads the status of etcd. It returns an error if etcd must stop.
func (s *server) poll(ctx context.Context, etcd *process.Process) error {
	own, err := statusOf(ctx, s.address.clientURL())
	m := s.currentMembership()
	if err != nil || own.Header.MemberId != m.EtcdID { // another program may have taken the port
		return s.onSilence(etcd)
	}
	members, _ := membersAt(ctx, s.address) // after an error, no leader is reported
	var leader uint64
	for _, e := range members {
		// etcd reads own.Leader between Header.RaftTerm and RaftTerm. If the terms differ, the leader may belong to the
		// earlier one.
		if e.ID == own.Leader && own.Header.RaftTerm == own.RaftTerm {
			leader = m.idOf(e)
		}
	}
	snapshot := incomingSnapshot(s.path(memberDir + "/snap"))
	s.update(func(st *shard.RaftStatus) {
		if leader != m.Member || own.RaftTerm != st.Term {
			st.Members = nil
		}
		st.Leader, st.Term = leader, own.RaftTerm
		st.Bytes, st.Usage.Needs = own.DbSize, needs(own.DbSize)
		s.silentPolls = 0
		s.outage.onAnswer(time.Now())
		s.state, s.answeredAt = stateOf(own), time.Now()
		s.found = snapshot
		for _, text := range own.Errors {
			s.found = append(s.found, describeError(text, s.address.clientURL(), own.Header.Revision))
		}
	})
	if leader == m.Member {
		progress := m.progressOf(ctx, members, own)
		s.update(func(st *shard.RaftStatus) { st.Members = progress })
		s.updateAddresses(ctx, m, members)
	}
	if leader != 0 && s.data.IsFamiliar() {
		s.data.SetLabel(labelEpoch, datadir.Redundant)
	}
	if counters, ok := s.requests.read(ctx, s.address.clientURL()); ok {
		s.traffic.Record(m.Shard, counters, true /* serves */)
	}
	return nil
}

// stateOf returns the health.Report.State of a member that has answered.
func stateOf(own *clientv3.StatusResponse) string {
	switch {
	case own.Leader == own.Header.MemberId:
		return health.StatePrimary
	case own.Leader == 0:
		return health.StateConnecting
	case own.IsLearner:
		return health.StateCloning
	}
	return health.StateStandby
}

// adopt takes over the arguments of a repeated Start.
func (s *server) adopt(args shard.RaftMember) error {
	s.update(func(*shard.RaftStatus) {
		s.notify = args.Notify
		s.membership.requireStamp(args.Stamp)
	})
	defer s.stamps.onStart() // etcd must not start before it is known whether the shard is paused
	m := s.currentMembership()
	_, stampErr := s.readStamp(m)
	if slices.Equal(args.Peers, m.Peers) && args.Paused == m.Paused && !errors.Is(stampErr, errRolledBack) {
		return nil
	}
	return s.store(func(m *membership) {
		m.setPeers(args.Peers)
		m.Paused = args.Paused
	})
}

func (s *server) currentMembership() membership {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.membership
}

// update changes the status under s.mu, and notifies Cairn of the changes that Cairn may have to act on.
func (s *server) update(f func(*shard.RaftStatus)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	old, st, conditions := s.status, &s.status, s.conditions()
	f(st)
	if st.Leader != old.Leader || st.Term != old.Term || st.Lost != old.Lost || st.RolledBack != old.RolledBack ||
		!slices.Equal(st.Members, old.Members) || !s.conditions().SameKinds(conditions) {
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
	return append(shard.Failed(cmp.Or(s.lost, s.failure, s.outage.reason, s.readdressFailure)), s.found...)
}

func (s *server) path(name string) string { return filepath.Join(s.dir, name) }

func pause(ctx context.Context, d time.Duration) { _ = tasks.Wait(ctx, d) }
