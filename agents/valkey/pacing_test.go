//go:build servers

package valkey_test

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/gomodule/redigo/redis"

	"github.com/cairndb/cairn/internal/rig"
	"github.com/cairndb/cairn/shard/supervisor/process"
)

// fullSync is a cluster in which a replica can be made to receive all data again.
type fullSync struct {
	*cluster
	rig.Transfer
	primary, replica *machine
}

// newFullSync returns a cluster with 160 MiB of data, on a separate volume for each machine.
func newFullSync(t *testing.T, parameters map[string]string) *fullSync {
	c := newCluster(t, 3)
	for _, m := range c.machines {
		m.Mount("valkey", 1024)
		m.config["parameters"] = map[string]string{"save": "", "rdbcompression": "no"}
		for name, value := range parameters {
			m.config["parameters"].(map[string]string)[name] = value
		}
	}
	c.start()
	c.create()
	c.Cairn("policy", "set", "balance=off")
	c.Cairn("policy", "set", "valkey", "failover_after=20s") // a new leader would start the transfer again
	s := &fullSync{cluster: c}
	s.write("old", 160)
	s.primary = c.settle(0)
	s.replica = c.others(s.primary)[0]
	s.Transfer = rig.Transfer{Cluster: c.Cluster, Received: s.received}
	return s
}

func (s *fullSync) write(prefix string, mib int) {
	value := make([]byte, 1<<20)
	_, _ = rand.Read(value) // it never fails
	for i := range mib {
		s.do("SET", fmt.Sprint(prefix, i), value)
	}
}

func (s *fullSync) wipeReplica() {
	s.replica.Kill()
	s.Must(os.RemoveAll(s.replica.Path("valkey/0/data")))
	s.replica.start()
}

var syncReadBytes = regexp.MustCompile(`master_sync_read_bytes:(\d+)`)

func (s *fullSync) received() (int64, error) {
	out, err := s.replica.tryAgent("cli", "--", "info", "replication")
	if match := syncReadBytes.FindStringSubmatch(out); match != nil {
		return strconv.ParseInt(match[1], 10, 64)
	}
	return 0, errors.Join(errors.New("the replica receives no snapshot"), err)
}

// wantComplete waits for the replica, and fails if the primary has had to send its data more than once since before.
func (s *fullSync) wantComplete(keys int, syncsBefore string) {
	s.Helper()
	s.settle(0)
	s.Must(rig.Contains(s.replica.info("db0"), fmt.Sprintf("keys=%d,", keys)))
	before, _ := strconv.Atoi(syncsBefore)
	if got := s.primary.info("sync_full"); got != strconv.Itoa(before+1) {
		s.Errorf("got sync_full:%s, want %d", got, before+1)
	}
}

//test:ci
func TestFullSyncObeysSnapshotRate(t *testing.T) {
	s := newFullSync(t, nil)
	syncs := s.primary.info("sync_full")
	s.Cairn("policy", "set", "snapshot_rate=1MiB")
	s.wipeReplica()
	s.AwaitStart()
	s.AwaitRate(0.1, 1.5)
	s.AwaitProgress()

	t.Log("At the old rate, the rest would take longer than the test waits.")
	s.Cairn("policy", "set", "snapshot_rate=1GiB")
	s.wantComplete(160, syncs)
}

func TestFullSyncSlowsDownWhileClientsSuffer(t *testing.T) {
	s := newFullSync(t, nil)
	syncs := s.primary.info("sync_full")
	conn, err := s.dialPrimary(s.name)
	s.Must(err)
	defer conn.Close()
	s.WantSlowerForClients(func(slow bool) {
		if slow {
			_, err = conn.Do("EVAL", "for i = 1, 2e7 do end", 0)
		} else {
			_, err = redis.Int(conn.Do("STRLEN", "old0"))
		}
	}, s.wipeReplica)
	s.Must(err)
	s.wantComplete(160, syncs)
}

func TestFullSyncSpeedsUpBeforeBufferOverflows(t *testing.T) {
	s := newFullSync(t, map[string]string{"client-output-buffer-limit": "replica 96mb 0 0"})
	syncs := s.primary.info("sync_full")
	s.Cairn("policy", "set", "snapshot_rate=1MiB")
	s.wipeReplica()
	s.AwaitStart()
	s.write("small", 40)
	s.AwaitRate(0.1, 1.5)
	s.write("large", 16)
	s.wantComplete(216, syncs)
	s.Must(rig.Contains(s.primary.Read("valkey/agent.log"), "copying at full speed"))
}

func TestNewAgentResumesSuspendedSender(t *testing.T) {
	s := newFullSync(t, nil)
	s.Cairn("policy", "set", "snapshot_rate=1MiB")
	s.wipeReplica()
	s.AwaitStart()
	var sender int
	s.Await("a suspended sender", func() error {
		resume := s.primary.Suspend(rig.Agent)
		for _, pid := range s.primary.PIDs(rig.Server) {
			if state := process.ReadState(pid); state.IsSuspended() && strings.Contains(state.Title, "-rdb-to-") {
				sender = pid
				return nil
			}
		}
		resume()
		return errors.New("there is none")
	})
	s.primary.Signal(rig.Agent, syscall.SIGKILL)
	s.Cairn("policy", "set", "snapshot_rate=1GiB")
	s.Await("the end of the sender", func() error {
		if state := process.ReadState(sender); state.Title != "" {
			return fmt.Errorf("got %+v", state)
		}
		return nil
	})
	s.settle(0)
}
