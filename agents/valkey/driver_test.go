package valkey

import (
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

func TestServerStartsDetachedWithItsUsersAndModule(t *testing.T) {
	s := newSimulated(t, map[string]string{"maxmemory": "1gb"})
	_, err := s.Command(true)
	s.must(err)
	text := s.machine.settings.Load().render(s.password, s.machine.modules("lease", "0"))
	for _, want := range []string{
		"\nreplicaof 127.0.0.1 0\n", "\nreplica-serve-stale-data no\n", "\nshutdown-on-sigterm save\n",
		"\nrepl-diskless-load disabled\n", "\nmaxmemory \"1gb\"\n", "\nloadmodule ", `"-replicaof"`,
	} {
		s.want(strings.Contains(text, want), "the file lacks %q", want)
	}
	password := s.password
	s.replaceDriver()
	s.want(s.password == password, "the next agent cannot log in to the running server")
}

func TestRecordIsReplacedAtomically(t *testing.T) {
	s := newReplicaAt(t, 100)
	path := filepath.Join(s.server.DataDir, recordFile)
	s.must(os.Link(path, path+".before"))
	s.must(s.learn(shard.Position{}, branch{ID: "five", Epoch: 5}))
	before, err := os.ReadFile(path + ".before")
	s.want(err == nil && !strings.Contains(string(before), "five"), "the file was overwritten in place")

	s.write(recordFile, "{")
	_, err = newDriver(s.machine, s.server)
	s.wantError(err, recordFile)
}

func TestObserveTranslatesInfo(t *testing.T) {
	s := newPrimary(t)
	s.set("used_memory_dataset:9",
		"slave0:ip=a,port=1,state=online,offset=140,lag=0",
		"slave1:ip=b,port=1,state=wait_bgsave,offset=0,lag=0",
		"slave2:ip=c,port=1,state=online,offset=120,lag=3")
	want := supervisor.Observation{
		Position: shard.Position{Epoch: 5, Offset: 150},
		Primary:  true,
		Acked:    map[string]uint64{"a:1": 140},
		Bytes:    9,
		Sending:  supervisor.Sending{Receivers: []string{"b:1"}, BufferBytes: unlimitedBufferBytes},
	}
	got := s.observe()
	got.Traffic = nil // other tests check the counters
	got.Fields = nil
	s.want(reflect.DeepEqual(got, want), "got %+v, want %+v", got, want)
	s.set("rdb_last_bgsave_status:err")
	s.want(s.observe().Fault == "" && len(s.observe().Conditions) == 1, "failed snapshot: got %+v", s.observe())
	s.set("aof_enabled:1", "aof_last_write_status:err")
	s.want(strings.Contains(s.observe().Fault, "refuses writes"), "failed write: got %+v", s.observe())

	s.must(s.Detach(s.Context()))
	s.set("slave_repl_offset:0", "master_sync_in_progress:1") // a failed transfer has emptied it
	o := s.observe()
	s.want(!o.Primary && !o.Streaming && o.Cloning && o.Position == shard.Position{}, "got %+v", o)
	s.set("loading:1")
	_, err := s.Observe(s.Context())
	s.wantError(err, "loads")
}

func TestLeadAdmitsOnlyFollowersOfItsEpoch(t *testing.T) {
	s := newReplicaAt(t, 100)
	s.users["cairn-7-3"] = "on"
	s.before("CAIRN.SETHISTORY", func() { s.want(len(s.stored().History) == 2, "the branch is announced first") })
	at := shard.Position{Epoch: 3, Offset: 100}
	s.must(s.Lead(s.Context(), s.copyAt(5), at))
	s.wantCommands("ACL DELUSER cairn-7-3", "ACL SETUSER cairn-7-5", "CAIRN.LEAD 5", "CAIRN.SETHISTORY", "!PSYNC")
	s.replaceDriver()
	s.want(s.observe().Position == at, "before the first write, got %v", s.observe().Position)
	s.set("master_repl_offset:101")
	s.want(s.observe().Position == shard.Position{Epoch: 5, Offset: 101}, "got %v", s.observe().Position)
}

func TestLeadFailsIfAnyStepFails(t *testing.T) {
	steps := []string{"ACL SETUSER default", "ACL DELUSER", "ACL SETUSER cairn-7", "CAIRN.LEAD", "CAIRN.SETHISTORY", ""}
	for _, step := range steps {
		s := newReplicaAt(t, 100)
		s.users["cairn-7-3"], s.refused = "on", step
		if step == "" {
			s.failRecord()
		}
		s.wantError(s.Lead(s.Context(), s.copyAt(5), shard.Position{Epoch: 3, Offset: 100}), "")
		s.wantCommands("!CAIRN.SETHISTORY")
	}
}

func TestPrimaryGetsBacklogAndKeepsKnownID(t *testing.T) {
	empty := newSimulated(t, nil)
	empty.must(empty.Lead(empty.Context(), empty.copyAt(5), shard.Position{}))
	empty.wantCommands("CAIRN.LEAD 5", "PSYNC ? -1", "!REPLICAOF")
	empty.want(empty.stored().History[0].ID == "renamed", "got the history %v", empty.stored().History)

	s := newReplicaAt(t, 100)
	s.set("repl_backlog_active:0")
	s.must(s.Lead(s.Context(), s.copyAt(5), shard.Position{Epoch: 3, Offset: 100}))
	s.wantCommands("continued as three", "REPLICAOF 127.0.0.1 0", "CAIRN.LEAD 5", "!PSYNC")
}

func TestPositionOfNeedsKnownID(t *testing.T) {
	primary, s := newPrimary(t), newReplicaAt(t, 90)
	s.set("master_replid:five")
	got, err := primary.PositionOf(t.Context(), shard.Member{Endpoint: s.address})
	s.want(err == nil && got == shard.Position{Epoch: 3, Offset: 90}, "got %v, %v", got, err)
	s.set("master_replid:other")
	_, err = primary.PositionOf(t.Context(), shard.Member{Endpoint: s.address})
	s.wantError(err, "does not replicate")
}

func TestPrimaryPutsMissedSettingsInForce(t *testing.T) {
	s := newPrimary(t)
	s.wantCommands()
	s.configure(map[string]string{"maxmemory": "1", "databases": "4"}, Document{
		AgentPassword: "another",
		Users:         map[string]User{"shop": {Password: "x"}},
	})
	s.do(func() { s.users["stranger"], s.refused = "on", "ACL SETUSER shop" })
	s.want(len(s.observe().Conditions) == 1, "a failure is not reported")
	s.do(func() {
		s.refused = "CONFIG SET databases"
		delete(s.parameters, "databases")
	})
	s.observe()
	s.wantCommands("CONFIG SET maxmemory 1", "ACL SETUSER shop", "ACL DELUSER stranger", "ACL SETUSER cairn-7-5")
	s.want(s.observe().NeedsRestart, "a parameter that needs a restart is not reported")
	s.wantCommands("!")

	found := map[string]string{}
	s.do(func() { s.users["shop"] = "on nopass" })
	s.must(s.verify(s.Context(), s.machine.settings.Load(), found))
	got := slices.Sorted(maps.Keys(found))
	s.want(slices.Equal(got, []string{"parameters.databases", "users.shop"}), "got the differences %v", got)
}

func TestLowerLimitOfReplicaBufferCounts(t *testing.T) {
	for limits, want := range map[string]uint64{
		"normal 0 0 0 slave 256 64 60 pubsub 32 8 60": 64,
		"normal 1 1 1 replica 96 0 0":                 96,
		"slave 0 0 0":                                 unlimitedBufferBytes,
	} {
		if got := replicaBufferBytes(limits); got != want {
			t.Errorf("%s: got %d, want %d", limits, got, want)
		}
	}
}
