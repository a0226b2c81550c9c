package valkey

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard"
)

func replicaOf(primary *simulated) string {
	return "REPLICAOF " + strings.Replace(primary.address, ":", " ", 1)
}

func TestFollowConnectsOnceAfterStoringHistory(t *testing.T) {
	for _, offset := range []int{90, 100} {
		primary, s := newPrimary(t), newReplicaAt(t, offset)
		s.users["cairn-7-3"] = "on"
		s.before("REPLICAOF", func() { s.want(len(s.stored().History) == 2, "the history was not stored first") })
		got, err := s.follow(primary.copyAt(5))
		s.want(err == nil && got == shard.Position{Epoch: 5, Offset: 150}, "got %v, %v", got, err)
		s.wantCommands("ACL SETUSER default", "ACL DELUSER cairn-7-3",
			"CONFIG SET primaryuser cairn-7-5 primaryauth secret", replicaOf(primary), "!BGSAVE", "!continued")
		_, err = s.follow(primary.copyAt(5))
		s.must(err)
		s.wantCommands("!")

		detach, redirectByHand := func() { s.must(s.Detach(s.Context())) }, func() { s.set("master_port:1") }
		for _, disconnect := range []func(){detach, redirectByHand} {
			disconnect()
			_, err = s.follow(primary.copyAt(5))
			s.must(err)
			s.wantCommands(replicaOf(primary))
		}
	}
}

func TestFollowRefusesOtherServers(t *testing.T) {
	for name, change := range map[string]func(*simulated, *shard.Copy){
		"later epoch":   func(_ *simulated, c *shard.Copy) { c.Epoch++ },
		"earlier epoch": func(_ *simulated, c *shard.Copy) { c.Epoch = 3 },
		"another group": func(_ *simulated, c *shard.Copy) { c.GroupID++ },
		"replica":       func(primary *simulated, _ *shard.Copy) { primary.set("role:slave") },
		"another ID":    func(primary *simulated, _ *shard.Copy) { primary.set("master_replid:other") },
	} {
		t.Run(name, func(t *testing.T) {
			primary, s := newPrimary(t), newReplicaAt(t, 100)
			c := primary.copyAt(5)
			change(primary, &c)
			_, err := s.follow(c)
			s.wantError(err, primary.address)
			s.wantCommands("!REPLICAOF")
		})
	}
}

func TestFollowSavesDivergedWritesOnce(t *testing.T) {
	primary, s := newPrimary(t), newReplicaAt(t, 101)
	s.write(snapshotFile, "older data")
	_, err := s.follow(primary.copyAt(5))
	s.must(err)
	s.wantCommands("BGSAVE", "kept", replicaOf(primary))
	s.replaceDriver()
	_, err = s.follow(primary.copyAt(5))
	s.want(err == nil && slices.Equal(s.kept, []string{"offset 101"}), "got %q, %v", s.kept, err)
}

// The data directory is a mount point, so the kept data beside it is on another file system.
func TestFollowSavesDivergedWritesOnAnotherFileSystem(t *testing.T) {
	dir, err := os.MkdirTemp("/dev/shm", "kept")
	if err != nil {
		t.Skip("SKIPPED: needs a second file system:", err)
	}
	defer os.RemoveAll(dir)
	primary, s := newPrimary(t), newReplicaAt(t, 101)
	s.server.SetAside = func(_ string, save func(string) error) error { return save(dir) }
	_, err = s.follow(primary.copyAt(5))
	s.must(err)
	text, err := os.ReadFile(filepath.Join(dir, snapshotFile))
	s.want(string(text) == "offset 101", "got the snapshot %q, %v", text, err)
}

func TestFollowSavesDataWithoutPositionAfterChangeOfLeader(t *testing.T) {
	for epoch, want := range map[shard.Epoch]int{3: 1, 5: 0} {
		primary, s := newPrimary(t), newReplicaAt(t, 0)
		s.set("master_replid:fresh")
		s.observe()
		_, err := s.Follow(s.Context(), primary.copyAt(5), shard.Position{Epoch: epoch, Offset: 100})
		s.must(err)
		s.want(len(s.kept) == want, "epoch %d: got %d snapshots, want %d", epoch, len(s.kept), want)
	}
}

func TestFollowKeepsDivergedWritesIfAnyStepFails(t *testing.T) {
	for name, event := range map[string]func(*simulated){
		"refused snapshot": func(s *simulated) { s.refused = "BGSAVE" },
		"failed snapshot":  func(s *simulated) { s.set("rdb_last_bgsave_status:err") },
		"unsaved changes":  func(s *simulated) { s.set("rdb_changes_since_last_save:1") },
		"no record":        (*simulated).failRecord,
		"refused login":    func(s *simulated) { s.refused = "CONFIG SET primaryuser" },
		"refused settings": func(s *simulated) { s.refused = "ACL SETUSER default" },
	} {
		t.Run(name, func(t *testing.T) {
			primary, s := newPrimary(t), newReplicaAt(t, 101)
			s.write(snapshotFile, "older data")
			event(s)
			for range 2 {
				_, err := s.follow(primary.copyAt(5))
				s.wantError(err, "")
			}
			s.wantCommands("!REPLICAOF")
		})
	}
}

func TestFollowDiscardsDivergedWritesOnRequest(t *testing.T) {
	primary, s := newPrimary(t), newReplicaAt(t, 101)
	s.configure(nil, Document{Diverged: divergedDiscard})
	_, err := s.follow(primary.copyAt(5))
	s.must(err)
	s.wantCommands(replicaOf(primary), "!BGSAVE")
}

func TestOnlyFollowerWithLeadersDataAdoptsItsID(t *testing.T) {
	for offset, want := range map[int]string{99: "!continued", 100: "continued as five", 101: "!continued"} {
		primary, s := newPrimary(t), newReplicaAt(t, offset)
		primary.set("master_replid2:four") // it has followed a leader that wrote nothing
		_, err := s.follow(primary.copyAt(5))
		s.must(err)
		s.wantCommands(want, replicaOf(primary))
	}
}

func TestFollowerOfForeignPrimaryReconnectsOnlyThroughAgent(t *testing.T) {
	foreign, s := newSimulated(t, nil), newSimulated(t, nil)
	foreign.set("role:master", "master_port:", "master_replid:foreign", "master_repl_offset:50")
	s.machine.upstream.password = "theirs"
	c := shard.Copy{Epoch: 1, Mode: shard.Mode{Upstream: foreign.address}}
	step := func(commands ...string) {
		t.Helper()
		_, err := s.follow(c)
		s.must(err)
		s.wantCommands(commands...)
	}
	step(replicaOf(foreign), "!BGSAVE")
	step("!")
	s.set("master_link_status:up", "master_replid:foreign", "slave_repl_offset:50", "db0:keys=1")
	step("CONFIG SET primaryuser cairn-waits", "!REPLICAOF")
	step("!")
	s.want(s.observe().Upstream.Running, "got %+v", s.observe())
	s.set("master_link_status:down")
	step("CONFIG SET primaryuser  primaryauth theirs", replicaOf(foreign), "!BGSAVE")
	foreign.set("master_replid:restarted")
	step("BGSAVE", "kept", replicaOf(foreign))

	foreign.set("role:slave", "master_port:0", "master_replid:foreign", "slave_repl_offset:60")
	for _, offset := range []string{"50", "60"} {
		s.set("slave_repl_offset:" + offset)
		_, err := s.follow(c)
		s.wantError(err, "retired")
		o := s.observe()
		s.want(!o.Upstream.Running && o.Upstream.ShutDown == (offset == "60"), "at offset %s, got %+v", offset, o)
	}
}
