package faulttest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"syscall"
)

// This file has the faults that test Cairn's judgment: it must not replace a leader that will recover sooner than a
// failover would help, and it must not choose a successor that cannot serve.

// judgmentFaults returns those faults.
func judgmentFaults(cfg Config) (faults []fault) {
	if !cfg.Witness {
		kill := action{name: "close-follower+kill-machine", traits: cutsOff, do: (*scene).killBehindClosedPort}
		f := kill.at(leader, cfg)
		f.closes = true
		if cfg.Manager == nil {
			f.maxOutage = min(f.maxOutage, maxClosedPortOutage)
		}
		faults = append(faults, f)
	}
	if cfg.Occupy != nil {
		faults = append(faults, fault{
			name:           "busy-server/leader",
			impact:         impact{planned: true, keepsRole: true, maxOutage: busyTime + cfg.MaxOutage},
			inject:         (*scene).occupyLeader,
			keepsProcesses: true,
		})
	}
	if cfg.Manager == nil {
		faults = append(faults, pauseFault("node", node), pauseFault("agent", agent), pauseFault("machine", everything))
	}
	return faults
}

func pauseFault(name string, parts part) fault {
	return fault{
		name:   "pause-" + name + "/leader",
		impact: impact{planned: true, keepsRole: true, agentDown: parts&agent != 0, maxOutage: longFailoverAfter},
		applies: func(s *scene) error {
			if s.promises.selfElecting {
				return inapplicable("the database elects its own leader, so failover_after does not apply")
			} else if parts != everything && s.cfg.Embedded != nil {
				return errOneProcess
			}
			return nil
		},
		inject:         func(s *scene) { s.pauseLeader(parts) },
		keepsProcesses: true,
	}
}

// killBehindClosedPort drops all connections to a follower's database, and then kills the leader. A follower that
// connects to its leader still replicates, so it has as much data as any other. No write is in progress at the kill:
// if that follower alone had received one, it would be the only safe copy, and Cairn would have to choose it.
func (s *scene) killBehindClosedPort(leaders []*machine) {
	open, err := s.network.ClosePorts(s.find(follower)[0].index, s.cfg.Port, s.cfg.Port+databasePorts-1)
	s.must(err)
	s.later(open)
	s.wait(s.holdTime)
	for _, l := range s.loads {
		l.writing.Lock()
		defer l.writing.Unlock()
	}
	s.wait(warmUp)
	s.begin = s.now()
	s.kill(everything, leaders)
}

// occupyLeader sends one long request. After each error it sends the request again, as some clients do.
func (s *scene) occupyLeader() {
	ctx, cancel := context.WithTimeout(s.ctx, maxBusyAttempts*busyTime)
	defer cancel()
	machines := slices.Concat([]*machine{s.leader}, s.followers)
	for i := 0; ; i++ {
		err := s.cfg.Occupy(ctx, machines[i%len(machines)].Machine, busyTime)
		if err == nil {
			return
		} else if ctx.Err() != nil {
			s.problems = append(s.problems, fmt.Sprintf("a request of %s has never succeeded: %v", busyTime, err))
			return
		}
		s.wait(pollInterval)
	}
}

// pauseLeader stops processes for much less than failover_after, but for longer than a lease.
func (s *scene) pauseLeader(parts part) {
	const key = "failover_after="
	set := func(setting string) error {
		err := s.cairn.command(s.ctx, s.leader, s.cfg.MaxOutage, "policy", "set", Group, setting)
		s.wait(policyDelay)
		return err
	}
	former := key + "default"
	if i := slices.IndexFunc(s.cfg.Create, func(arg string) bool { return strings.HasPrefix(arg, key) }); i >= 0 {
		former = s.cfg.Create[i]
	}
	s.must(set(key + longFailoverAfter.String()))
	s.later(func() error { return set(former) })
	s.begin = s.now()
	s.stop(parts, []*machine{s.leader})
	s.wait(pauseTime)
	s.must(s.leader.signal(parts, syscall.SIGCONT))
}
