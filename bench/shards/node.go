package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/cairndb/cairn/examples/shardkv"
	"github.com/cairndb/cairn/shard"
)

// observed is a database that prints when a shard stops for a hand-over, and when it serves. Clients that write at an interval would miss most pauses.
type observed struct{ *shardkv.DB }

// Yield implements shard.Storage.
func (o observed) Yield(ctx context.Context, id shard.ID, e shard.Epoch, to shard.Member) (shard.Position, error) {
	fmt.Println(false, id, time.Now().UnixNano())
	return o.DB.Yield(ctx, id, e, to)
}

// Lead implements shard.Storage. The copy serves once it also has the lease.
func (o observed) Lead(ctx context.Context, c shard.Copy) error {
	if err := o.DB.Lead(ctx, c); err != nil {
		return err
	}
	go func() {
		for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(100*time.Microsecond + time.Since(start)/10) {
			if c.Leads() {
				fmt.Println(true, c.ID, time.Now().UnixNano())
				return
			}
		}
	}()
	return nil
}

// timeline collects what all observed databases print.
type timeline struct {
	mu            sync.Mutex
	stops, serves map[shard.ID][]time.Time
}

func (t *timeline) reset() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.stops, t.serves = map[shard.ID][]time.Time{}, map[shard.ID][]time.Time{}
}

func (t *timeline) read(from io.Reader) {
	var serves bool
	var id shard.ID
	var nanos int64
	for in := bufio.NewReader(from); ; {
		if _, err := fmt.Fscanln(in, &serves, &id, &nanos); err != nil {
			return // the process has ended
		}
		t.mu.Lock()
		events := t.stops
		if serves {
			events = t.serves
		}
		events[id] = append(events[id], time.Unix(0, nanos))
		t.mu.Unlock()
	}
}

// stop records that shards stop serving now.
func (t *timeline) stop(ids []shard.ID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, id := range ids {
		t.stops[id] = append(t.stops[id], time.Now())
	}
}

// served returns the number of shards that have got a leader.
func (t *timeline) served() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.serves)
}

// pauses returns the time from each stop until the shard served again, and whether all of them have ended.
func (t *timeline) pauses() (all []time.Duration, ended bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, stops := range t.stops {
		for _, stop := range stops {
			var pause time.Duration
			for _, at := range t.serves[id] {
				if d := at.Sub(stop); d > 0 && (pause == 0 || d < pause) {
					pause = d
				}
			}
			if pause == 0 {
				return nil, false
			}
			all = append(all, pause)
		}
	}
	return all, true
}

func nodeName(i int) string { return fmt.Sprint("db", i) }

// address is where the manager's part of a node listens, and endpoint where its database does.
func (o options) address(i int) string  { return fmt.Sprint("127.0.0.1:", o.port+i) }
func (o options) endpoint(i int) string { return o.address(100 + i) }

// runNode is the main function of a node's process.
func (o options) runNode(ctx context.Context, i int, etcd string) error {
	db, err := shardkv.Open("data")
	if err != nil {
		return err
	}
	l, err := net.Listen("tcp", o.endpoint(i))
	if err != nil {
		return err
	}
	go func() { _ = db.Serve(l) }() // until the process is killed
	if etcd != "" {
		return o.runController(ctx, i, etcd, observed{db})
	}
	return o.runCairn(ctx, i, observed{db})
}

func (s *suite) startNodes() (err error) {
	for i := 0; i < s.nodes && err == nil; i++ {
		err = s.startNode(i)
	}
	return err
}

func (s *suite) startNode(i int) error {
	cmd := exec.Command("/proc/self/exe", fmt.Sprint("-node=", i), fmt.Sprint("-nodes=", s.nodes), fmt.Sprint("-shards=", s.shards), fmt.Sprint("-port=", s.port), "-etcd="+s.etcd)
	cmd.Dir, cmd.SysProcAttr = filepath.Join(s.dir, nodeName(i)), &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := os.MkdirAll(cmd.Dir, 0o755); err != nil {
		return err
	}
	log, err := os.OpenFile(cmd.Dir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd.Stderr = log
	events, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return err
	}
	go s.timeline.read(events)
	if i == len(s.processes) {
		s.processes = append(s.processes, nil)
	}
	s.processes[i] = cmd
	return nil
}

func (s *suite) kill(i int) {
	if cmd := s.processes[i]; cmd != nil {
		_ = cmd.Process.Kill() // it may have ended
		_ = cmd.Wait()
		s.processes[i] = nil
	}
}
