package e2e

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/cairndb/cairn/api/clusterpb"
)

// remoteOwner calls Own like a service in another language. When it is paused or loses its session, it acts at the last
// moment of its lease, which is the worst that the protocol allows.
type remoteOwner struct {
	paused, stopping, hangUp atomic.Bool
	stopped                  chan struct{}
}

func (o *remoteOwner) run(ctx context.Context, node clusterpb.ClusterClient, name string, history *ownerHistory) {
	defer close(o.stopped)
	var last *clusterpb.OwnResponse
	var deadline time.Time
	act := func(at time.Time) {
		for shard, token := range last.GetLeased() {
			history.add(ownerRecord{name, "acts", int(shard), token, at.UnixNano()})
		}
	}
	for ctx.Err() == nil && (last.GetCursor() != 0 || !o.stopping.Load()) {
		if o.paused.Load() {
			act(deadline)
			<-time.After(100 * time.Millisecond)
			continue
		}
		sent, timeout := time.Now(), 2*time.Second
		if o.hangUp.Swap(false) {
			timeout = 5 * time.Millisecond
		}
		call, cancel := context.WithTimeout(ctx, timeout)
		resp, err := node.Own(call, &clusterpb.OwnRequest{
			Group: "jobs", Cursor: last.GetCursor(), Running: last.GetOwned(), Stopping: o.stopping.Load(),
		})
		cancel()
		if err != nil {
			act(deadline)
			<-time.After(time.Second)
		}
		last, deadline = resp, sent.Add(time.Duration(resp.GetLeaseMicros())*time.Microsecond)
		if now := time.Now(); now.Before(deadline) {
			act(now)
		}
	}
}

func TestOwnersInOtherProcesses(t *testing.T) {
	needMachines(t)
	s, owners := newService(t, 3, 3, 12, ""), map[*proc]*remoteOwner{}
	var node clusterpb.ClusterClient
	for _, p := range s.procs {
		p.exe, p.args = binary, strings.Fields(fmt.Sprintf("start --insecure --store %s --listen %s --join %s "+
			"--bootstrap-expect 3 --owner group=jobs,shards=12", p.store, p.addr, strings.Join(s.endpoints(), ",")))
		p.start()
	}
	s.awaitOutput("the service is not connected to this node", "shard show jobs/0")
	for _, p := range s.procs {
		conn, err := grpc.NewClient(p.addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		mustDo(t, err)
		defer conn.Close()
		node, owners[p] = clusterpb.NewClusterClient(conn), &remoteOwner{stopped: make(chan struct{})}
		go owners[p].run(t.Context(), node, p.name, s.history)
		s.awaitOwners() // one service suffices
	}
	s.awaitOwners(s.procs...)
	_, err := node.Own(t.Context(), &clusterpb.OwnRequest{Group: "jobs"})
	if !strings.Contains(fmt.Sprint(err), "another process") {
		t.Errorf("a second service on one node: got %v, want a refusal", err)
	}
	awaitFailover := func() {
		<-time.After(time.Second) // until the last lease has ended
		s.awaitOwners()
	}
	for i, fault := range []func(*proc){
		func(p *proc) { owners[p].hangUp.Store(true) },
		func(p *proc) { owners[p].paused.Store(true); awaitFailover(); owners[p].paused.Store(false) },
		func(p *proc) { s.machines.cut(p, true); awaitFailover(); s.machines.cut(p, false) },
		func(p *proc) { p.kill(); p.start() },
		func(p *proc) { p.term(); p.start() },
		func(p *proc) {
			p.kill()
			mustDo(t, os.RemoveAll(p.store))
			offset := len(p.log.String())
			p.start()
			s.eventually(time.Minute, func() error { return p.printed(offset, "still being replaced") })
			if code, body, _ := probe(p, "/readyz/serving"); code != http.StatusServiceUnavailable {
				t.Errorf("readiness while the lost votes are replaced: got %d %s, want 503", code, body)
			}
			s.eventually(time.Minute, func() error { return p.printed(offset, "ready to serve") })
			if code, body, _ := probe(p, "/readyz/serving"); code != http.StatusOK {
				t.Errorf("readiness afterwards: got %d %s, want 200", code, body)
			}
		},
	} {
		fault(s.procs[i%len(s.procs)])
		awaitFailover()
		s.awaitOwners(s.procs...)
	}
	for _, p := range s.procs {
		s.awaitOwners()
		owners[p].stopping.Store(true)
		select {
		case <-owners[p].stopped:
		case <-time.After(time.Second):
			t.Errorf("the service on %s has not handed its shards over within a second", p.name)
		}
	}
}

func TestOwnerExamples(t *testing.T) {
	t.Run("Go", func(t *testing.T) {
		exe, addrs := buildProgram(t, "examples/owner"), freeAddrs(t, 3)
		var procs []*proc
		for i, addr := range addrs {
			p := newProc(t, fmt.Sprint("go", i+1), addr)
			p.exe, p.args, procs = exe, append([]string{p.store, addr}, addrs...), append(procs, p)
		}
		runOwnerExample(t, procs)
	})
	t.Run("Python", func(t *testing.T) {
		python, err := exec.LookPath("python3")
		if err != nil {
			t.Skip("SKIPPED:", err)
		}
		var procs []*proc
		for i, addr := range startCluster(t, 3, "--owner", "group=jobs,shards=16").endpoints() {
			p := newProc(t, fmt.Sprint("python", i+1), addr)
			p.exe, p.args, procs = python, []string{"-uB", "../../examples/owner/service.py", addr}, append(procs, p)
		}
		runOwnerExample(t, procs)
	})
}

// runOwnerExample stops and kills the owner of partition 0. Each time, all partitions must get an owner again.
func runOwnerExample(t *testing.T, procs []*proc) {
	var tokens [16]uint64
	awaitWork := func() (ownerOfFirst *proc) {
		offsets := map[*proc]int{}
		for _, p := range procs {
			offsets[p] = len(p.log.String())
		}
		eventually(t, time.Minute, func() error {
			seen := map[int]bool{}
			for _, p := range procs {
				for line := range strings.Lines(p.log.String()[offsets[p]:]) {
					id, token := 0, uint64(0)
					_, err := fmt.Sscanf(line, "working on partition %d with token %d", &id, &token)
					if err != nil || token < tokens[id] {
						continue
					}
					seen[id], tokens[id] = true, token
					if id == 0 {
						ownerOfFirst = p
					}
				}
			}
			if len(seen) < len(tokens) {
				return fmt.Errorf("only these partitions have owners with current tokens: %v", seen)
			}
			return nil
		})
		return ownerOfFirst
	}
	for _, p := range procs {
		p.start()
	}
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		victim := awaitWork()
		victim.signal(signal)
		tokens[0]++ // the next owner needs a higher one
		awaitWork()
		if log := victim.log.String(); strings.Contains(log, "Traceback") {
			t.Error(log)
		}
		victim.start()
	}
}
