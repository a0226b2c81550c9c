//go:build servers

package postgres_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"syscall"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres"
	"github.com/cairndb/cairn/shard"
)

// script calls the agents of a shard with an in-sync set in the place of Cairn, so that a test decides the order of
// the calls. The servers lack the module, because nothing writes the lease file.
type script struct {
	*cluster
	agents     map[*machine]*postgres.Agent
	leader     *machine
	voters     []*machine
	observer   *machine
	epoch      shard.Epoch
	generation uint64
}

// runScript runs a test on n machines. The test starts the agents with open.
func runScript(t *testing.T, n int, test func(*script)) {
	t.Parallel()
	if os.Geteuid() == 0 {
		rerunUnprivileged(t)
		return
	}
	test(&script{cluster: newCluster(t, n), agents: map[*machine]*postgres.Agent{}})
}

// open returns when the first machine leads alone, and all others have its table t.
func (s *script) open() {
	for _, m := range s.machines {
		withoutModule(m)
		s.agents[m] = m.openAgent()
	}
	s.beginEpoch(s.machines[0])
	s.Must(s.lead(s.Context()))
	s.leader.exec("create table t (v text)")
	s.follow(s.others(s.leader)...)
}

func (s *script) beginEpoch(leader *machine, standbys ...*machine) {
	s.leader, s.epoch = leader, s.epoch+1
	s.setStandbys(standbys...)
}

// setStandbys starts a generation with the given voters beside the leader. It does not tell the agents.
func (s *script) setStandbys(standbys ...*machine) {
	s.voters, s.generation = append(standbys, s.leader), s.generation+1
}

func (s *script) member(m *machine) shard.Member {
	return shard.Member{
		Replica:  uint64(slices.Index(s.machines, m) + 1),
		Endpoint: m.config["listen"].(string),
		Voter:    slices.Contains(s.voters, m),
		Observer: m == s.observer,
	}
}

func (s *script) copyFor(m *machine) shard.Copy {
	c := shard.Copy{
		Replica:       s.member(m).Replica,
		Epoch:         s.epoch,
		Server:        shard.ServerInfo{History: uint64(s.epoch)},
		Generation:    s.generation,
		Leader:        s.member(s.leader),
		Mode:          shard.Mode{All: true},
		FailoverAfter: func() time.Duration { return patience },
		HasLease:      func() bool { return true },
		Notify:        func() {},
	}
	for _, other := range s.machines {
		c.Members = append(c.Members, s.member(other))
	}
	return c
}

func (s *script) lead(ctx context.Context) error {
	return s.agents[s.leader].Lead(ctx, s.copyFor(s.leader))
}

func (s *script) confirm(ctx context.Context) error {
	return s.agents[s.leader].Confirm(ctx, s.copyFor(s.leader))
}

// confirmStandbys changes the voters. Like Cairn, it repeats a call that fails.
func (s *script) confirmStandbys(standbys ...*machine) {
	s.Helper()
	s.setStandbys(standbys...)
	ctx, cancel := context.WithTimeout(s.Context(), patience)
	defer cancel()
	s.Await("Confirm", func() error { return s.confirm(ctx) })
}

// follow returns when the machines stream from the leader, and have caught up.
func (s *script) follow(machines ...*machine) {
	s.Helper()
	s.Await("the followers", func() (err error) {
		for _, m := range machines {
			err = errors.Join(err, s.agents[m].Follow(s.Context(), s.copyFor(m)))
			if !s.follower(m).CaughtUp || !s.passes(m, "/health") {
				err = errors.Join(err, fmt.Errorf("%s has not caught up: %+v", m.Name, s.agents[m].Reports()))
			}
		}
		return err
	})
}

func (s *script) fence(m *machine) shard.Held {
	s.Helper()
	held, err := s.agents[m].Fence(s.Context(), 0, s.epoch+1)
	s.Must(err)
	return held
}

func (s *script) status(m *machine) shard.Status {
	all, err := s.agents[m].Status(s.Context())
	s.Must(err)
	return all[0]
}

// follower returns what the leader reports about a machine.
func (s *script) follower(m *machine) shard.Follower {
	for _, f := range s.status(s.leader).Followers {
		if f.Replica == s.member(m).Replica {
			return f
		}
	}
	return shard.Follower{}
}

func (s *script) passes(m *machine, path string) bool {
	response := httptest.NewRecorder()
	s.agents[m].Handler().ServeHTTP(response, httptest.NewRequest(http.MethodGet, path, nil))
	return response.Code == http.StatusOK
}

// call is a function that runs in the background.
type call struct {
	cancel context.CancelFunc
	result chan error
}

func (s *script) start(f func(context.Context) error) call {
	ctx, cancel := context.WithTimeout(s.Context(), patience)
	c := call{cancel: cancel, result: make(chan error, 1)}
	go func() { c.result <- f(ctx) }()
	return c
}

func (c call) interrupt() {
	c.cancel()
	<-c.result
}

// startCommit runs statements on the leader in the background.
func (s *script) startCommit(statements ...string) call {
	conn := s.leader.session()
	return s.start(func(context.Context) error {
		_, err := query(conn, statements...)
		return err
	})
}

// awaitStalled waits until the leader reports a machine as stalled, and fails if the call does not wait that long.
func (s *script) awaitStalled(m *machine, waiting call) {
	s.Helper()
	s.Await(m.Name+" to be stalled", func() error {
		if len(waiting.result) > 0 {
			s.Fatalf("the call returned %v, want it to wait for %s", <-waiting.result, m.Name)
		} else if f := s.follower(m); !f.Stalled {
			return fmt.Errorf("got %+v", f)
		}
		return nil
	})
}

// suspendSender stops the leader's WAL sender for a machine.
func (s *script) suspendSender(m *machine) {
	s.Helper()
	pid, err := strconv.Atoi(s.leader.exec(
		fmt.Sprintf("select active_pid from pg_replication_slots where slot_name = 'cairn_r%d'", s.member(m).Replica)))
	s.Must(err)
	s.Must(syscall.Kill(pid, syscall.SIGSTOP))
}

// awaitReceipt waits until a machine has acknowledged all WAL that the leader has now.
func (s *script) awaitReceipt(m *machine) {
	s.Helper()
	s.leader.awaitValue(fmt.Sprintf(
		"select flush_lsn >= '%s' from pg_stat_replication where application_name = 'cairn_r%d_e%d_g0'",
		s.leader.exec("select pg_current_wal_flush_lsn()"), s.member(m).Replica, s.epoch), "t")
}
