package faulttest

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// SessionClient is a Client that can tell whether its connection has ended. The faults that freeze a volume need it.
type SessionClient interface {
	Client
	// Session returns a text that differs for each connection that a server has ever accepted. It must work on a
	// follower too, and wait as long as the context lasts. On a leader it should also write, outside the set.
	Session(context.Context) (string, error)
}

// freezeFaults freeze file systems, as a volume manager does for a snapshot. That must go unnoticed, except that
// requests wait.
func freezeFaults(cfg Config) (faults []fault) {
	add := func(name string, disks ...diskOf) {
		for _, t := range []target{leader, all} {
			faults = append(faults, fault{
				name:        name + "/" + string(t),
				impact:      impact{planned: true, keepsRole: true},
				needsDevice: true,
				applies:     (*scene).checkSessions,
				inject:      func(s *scene) { s.freeze(s.find(t), disks) },

				keepsProcesses: true,
			})
		}
	}
	add("freeze-disk", databaseDisk)
	if cfg.Manager == nil {
		add("freeze-machine", databaseDisk, nodeDisk)
	}
	return faults
}

func (s *scene) checkSessions() error {
	client, err := s.cfg.Dial(s.leader.Machine, 0)
	if err != nil {
		return err
	}
	defer client.Close()
	if _, ok := client.(SessionClient); !ok {
		return inapplicable("the client is no SessionClient")
	}
	return nil
}

// freeze freezes disks for freezeTime. Each copy has two connections meanwhile, of which one is idle.
func (s *scene) freeze(machines []*machine, disks []diskOf) {
	ctx, cancel := context.WithTimeout(s.ctx, freezeTime+recoveryTimeout)
	defer cancel()
	settled := make(chan struct{})
	var sessions sync.WaitGroup
	var mu sync.Mutex
	for _, m := range append([]*machine{s.leader}, s.followers...) {
		for _, pause := range []time.Duration{warmUp, freezeTime + recoveryTimeout} {
			keep, err := s.openSession(ctx, m)
			if err != nil {
				s.must(fmt.Errorf("open a session on %s: %w", m.Name, err))
				continue
			}
			sessions.Go(func() {
				if err := keep(pause, settled); err != nil {
					mu.Lock()
					defer mu.Unlock()
					s.problems = append(s.problems, fmt.Sprintf("a connection to %s has ended: %v", m.Name, err))
				}
			})
		}
	}
	var thaws []func()
	for _, m := range machines {
		for _, disk := range disks {
			resume, err := disk(m).Freeze()
			s.must(err)
			if err == nil {
				thaws = append(thaws, s.later(resume))
			}
		}
	}
	s.wait(freezeTime)
	for _, thaw := range thaws {
		thaw()
	}
	s.wait(s.holdTime) // a decision that waited for the disk takes effect only now
	close(settled)
	sessions.Wait()
}

// openSession connects to a machine. keep then uses the connection after each pause, and once more when end is closed.
// It returns an error as soon as a request fails, or is answered on another connection.
func (s *scene) openSession(
	ctx context.Context, m *machine,
) (keep func(pause time.Duration, end <-chan struct{}) error, _ error) {
	client, err := s.cfg.Dial(m.Machine, 0)
	if err != nil {
		return nil, err
	}
	session := client.(SessionClient).Session // checkSessions has passed
	first, err := session(ctx)
	if err != nil {
		_ = client.Close() // the other error matters more
		return nil, err
	}
	return func(pause time.Duration, end <-chan struct{}) error {
		defer client.Close()
		for isLast := false; !isLast; {
			select {
			case <-time.After(pause):
			case <-end:
				isLast = true
			}
			if current, err := session(ctx); err != nil {
				return err
			} else if current != first {
				return fmt.Errorf("got the session %s, want %s", current, first)
			}
		}
		return nil
	}, nil
}
