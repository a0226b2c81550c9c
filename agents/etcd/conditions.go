package etcd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
	"github.com/cairndb/cairn/shard/supervisor/health"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// outage is what the agent knows about a server that restarts do not cure. Unlike a failure, it outlasts a start.
type outage struct {
	reason    string    // why the copy is Down, or ""
	exits     int       // of the servers in a row that have not worked for stableAfter
	startedAt time.Time // of the present server

	// These fields describe the polls that the present server has not answered.
	work      uint64 // process.State.Work at the last one
	idlePolls int    // those in a row between which the process has done no work
	moved     int64  // process.ReadIO at the last one
	loaded    int64  // the bytes that it has moved in steps of at least progressBytes
}

var errHung = errors.New("it did not answer, and did no work")

// Check implements shard.Checker. It asks the member for its status as a client would, and syncs a write.
func (s *Storage) Check(ctx context.Context, id shard.ID) (shard.Conditions, error) {
	srv, err := s.server(id)
	if err != nil {
		return nil, err
	}
	found := slices.Concat(srv.currentStatus().Conditions, s.machine.Conditions())
	if _, err := statusOf(ctx, srv.address.clientURL()); err != nil {
		found = found.With("unreachable", shard.Unfit, "etcd does not answer at its address: "+err.Error())
	}
	written := make(chan error, 1)
	go func() { written <- disk.CheckWrite(srv.path("data")) }()
	select {
	case err = <-written:
	case <-ctx.Done():
		err = ctx.Err()
	}
	if err != nil {
		found = found.With("write", shard.Unfit,
			"a test write has failed: "+err.Error()+": check the disk, and the permissions of that directory")
	}
	return found, nil
}

// onExit records why etcd has stopped. output is the end of what it has printed. The exit of a removed member is no
// fault, and Cairn deletes that member next.
func (s *server) onExit(reason error, output []byte) {
	isRemoved := bytes.Contains(output, []byte("has been permanently removed from the cluster"))
	isFault := !isRemoved && !errors.Is(reason, context.Canceled)
	if isFault {
		s.log.Warn("etcd has stopped", "reason", reason)
	}
	s.update(func(st *shard.RaftStatus) {
		s.state, s.silentPolls, s.found = health.StateStopped, 0, nil
		st.Leader, st.Members = 0, nil
		if isRemoved {
			s.found = shard.Conditions{
				{Kind: "removed", Effect: shard.Unfit, Text: "etcd has removed the member", Total: 1},
			}
		} else if isFault {
			s.failure = fmt.Sprint("etcd has stopped: ", reason)
			s.outage.onExit(s.failure)
		}
	})
}

// onObstacle records why etcd cannot start yet.
func (s *server) onObstacle(err error) {
	s.update(func(*shard.RaftStatus) {
		if errors.Is(err, errNotAdded) {
			s.found = shard.Conditions{{Kind: "joining", Effect: shard.Unfit, Text: err.Error(), Total: 1}}
		} else {
			s.failure = err.Error()
		}
	})
}

// onSilence records a poll that etcd has not answered. It returns an error if etcd must be restarted. A member is also
// silent while it replays its log or receives a snapshot, and while it waits for a quorum after a start.
func (s *server) onSilence(etcd *process.Process) (err error) {
	state, moved := etcd.State(), process.ReadIO(etcd.PID())
	s.update(func(st *shard.RaftStatus) {
		st.Leader, st.Members = 0, nil
		s.state = health.StateConnecting
		s.silentPolls++
		advances := s.outage.onSilence(state, moved)
		switch {
		case s.silentPolls < maxSilentPolls:
		case advances:
			s.found = shard.Conditions{
				{Kind: "loading", Effect: shard.Unfit, Text: "etcd loads its data", Done: s.outage.loaded},
			}
		default:
			s.found = shard.Conditions{{
				Kind:   "unresponsive",
				Effect: shard.Unfit,
				Text:   "etcd runs, but does not answer",
				Remedy: "check its disk, and " + s.path("etcd.log"),
			}}
		}
		if s.outage.idlePolls >= maxIdlePolls && !s.membership.Paused {
			err = errHung
		}
	})
	return err
}

// describeError explains an entry of the errors in the status of the member at a URL. An alarm affects all members, and
// remains until an operator disarms it.
func describeError(text, url string, revision int64) shard.Condition {
	c := shard.Condition{Kind: "alarm", Text: strings.TrimSpace(text)}
	etcdctl := "etcdctl --endpoints " + url
	switch {
	case strings.Contains(text, "alarm:NOSPACE"):
		c.Text = "etcd refuses writes, because a member has reached --quota-backend-bytes (" + c.Text + ")"
		c.Remedy = fmt.Sprintf("delete keys or raise that flag if the present keys fill it, and discard their "+
			"history: %s compact --physical %d; %[1]s defrag --cluster; %[1]s alarm disarm", etcdctl, revision)
	case strings.Contains(text, "alarm:CORRUPT"):
		c.Text = "etcd refuses requests, because it has found that the data of a member differs (" + c.Text + ")"
		c.Remedy = "replace the member that the leader's etcd.log names, and run " + etcdctl + " alarm disarm"
	}
	return c
}

// incomingSnapshot describes the snapshot that etcd receives into a directory, if there is one. A member that has
// fallen behind keeps answering meanwhile, but neither its position nor its size changes until the snapshot is
// complete.
func incomingSnapshot(dir string) shard.Conditions {
	files, _ := os.ReadDir(dir) // a new member has no such directory
	var received int64
	for _, f := range files {
		if info, err := f.Info(); err == nil && strings.HasPrefix(f.Name(), "tmp") &&
			time.Since(info.ModTime()) < snapshotIdleTime {
			received += info.Size()
		}
	}
	if received == 0 {
		return nil
	}
	return shard.Conditions{{Kind: "snapshot", Effect: shard.Unfit, Text: "etcd receives a snapshot", Done: received}}
}

func (o *outage) onStart(now time.Time) {
	*o = outage{reason: o.reason, exits: o.exits, startedAt: now}
}

func (o *outage) onExit(reason string) {
	o.exits++
	if o.exits >= maxExits {
		o.reason = reason
	}
}

func (o *outage) onAnswer(now time.Time) {
	if now.Sub(o.startedAt) >= stableAfter {
		o.reason, o.exits = "", 0
	}
	o.idlePolls, o.moved, o.loaded = 0, 0, 0
}

// onSilence reports whether the process moves data. Its state is unknown on other systems than Linux.
func (o *outage) onSilence(p process.State, moved int64) (advances bool) {
	o.idlePolls++
	if p.Work != o.work || p.IsActive() || p.State == "" {
		o.idlePolls = 0
	}
	advances = o.moved > 0 && moved-o.moved >= progressBytes
	if advances {
		o.loaded += moved - o.moved
	}
	o.work, o.moved = p.Work, moved
	return advances
}
