package valkey

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/hosts"
)

func TestOnlyLowerMaxmemoryThanPrimarysCounts(t *testing.T) {
	for _, c := range []struct {
		own, leader int
		isFound     bool
	}{{0, 0, false}, {50, 0, true}, {50, 200, true}, {50, 50, false}, {95, 200, false}} {
		own := parseInfo(fmt.Sprint("used_memory:100\nmem_not_counted_for_evict:10\nmaxmemory:", c.own))
		leader := info{"maxmemory": fmt.Sprint(c.leader)}
		if got := compareMemory(own, leader, &settings{}); len(got) > 0 != c.isFound {
			t.Errorf("maxmemory %d, and %d on the primary: got %v", c.own, c.leader, got)
		}
	}
}

func TestUserThatOnlyPrimaryHasIsRisk(t *testing.T) {
	got, want := map[string]string{"shop": "on", "extra": "on"}, map[string]string{"shop": "on"}
	if worst := compareUsers(got, want, true /* isPrimary */).Worst(); worst.Effect != shard.Notice || !worst.Risk {
		t.Errorf("got %+v, want a risk", worst)
	}
	if found := compareUsers(got, want, false /* isPrimary */); len(found) > 0 {
		t.Errorf("got %+v on a replica", found)
	}
}

func TestUserThatWasLockedOutOnPrimaryCausesNoHandOver(t *testing.T) {
	got, want := map[string]string{"shop": "off"}, map[string]string{"shop": "on"}
	if worst := compareUsers(got, want, true /* isPrimary */).Worst(); worst.Effect != shard.Notice || !worst.Risk {
		t.Errorf("got %+v, want a risk", worst)
	}
}

func TestMissingPasswordIsFaultOnceServerHasPeers(t *testing.T) {
	s := newReplicaAt(t, 100)
	s.machine.settings.Load().password = ""
	s.want(s.observe().Fault == "", "got %q without peers", s.observe().Fault)
	c := s.copyAt(5)
	c.Members = make([]shard.Member, 3)
	s.wantError(s.Lead(s.Context(), c, shard.Position{Epoch: 3, Offset: 100}), "no password")
	s.want(s.observe().Fault == errNoPassword.Error(), "got %q", s.observe().Fault)
	s.configure(nil, Document{})
	s.want(s.observe().Fault == "", "got %q with a password", s.observe().Fault)
}

func TestWaitForFullSyncAdvancesWithChildOfPrimary(t *testing.T) {
	primary, replica := newPrimary(t), newReplicaAt(t, 100)
	replica.server.Host, replica.server.Port = "b", 1
	primary.set("slave0:ip=b,port=1,state=wait_bgsave,offset=0,lag=0")
	var got []int64
	// The primary serves another replica, and then this one. That sync fails, and so do all further ones.
	for _, keys := range []int{10, 20, 5, 20, 5, 20, 5, 20} {
		primary.set(fmt.Sprint("current_save_keys_processed:", keys))
		_, err := replica.follow(primary.copyAt(5))
		replica.must(err)
		got = append(got, replica.observe().Conditions.Worst().Done)
	}
	want := []int64{10, 20, 25, 40, 45, 60, 45, 60}
	replica.want(slices.Equal(got, want), "got %v, want %v", got, want)
	primary.do(func() { primary.refused = "INFO" })
	_, _ = replica.follow(primary.copyAt(5))
	replica.want(len(replica.observe().Conditions) == 0, "without a primary: got %v", replica.observe().Conditions)
}

func TestPromotionReportsProgressOfRewrite(t *testing.T) {
	s := newReplicaAt(t, 100)
	s.configure(durable, Document{})
	s.set("current_save_keys_processed:7")
	s.before("INFO", func() {
		if len(s.reported) > 0 {
			s.endRewrite(1)
		}
	})
	s.must(s.Lead(s.Context(), s.copyAt(5), shard.Position{Epoch: 3, Offset: 100}))
	s.do(func() { s.want(slices.Contains(s.reported, "preparing 7"), "got %q", s.reported) })
}

func TestFollowerUsesLastKnownAddressWithoutDNS(t *testing.T) {
	const name = "db1.invalid"
	primary, replica, dir := newPrimary(t), newReplicaAt(t, 100), t.TempDir()
	replica.must(os.WriteFile(filepath.Join(dir, name), []byte("127.0.0.1\n"), 0o600))
	replica.machine.hosts = hosts.Open(dir)
	c := primary.copyAt(5)
	_, port, _ := net.SplitHostPort(c.Leader.Endpoint)
	c.Leader.Endpoint = net.JoinHostPort(name, port)
	_, err := replica.follow(c)
	replica.must(err)
	replica.wantCommands("REPLICAOF 127.0.0.1 " + port)
	_, err = replica.follow(c)
	replica.must(err)
	replica.wantCommands("!REPLICAOF")
}

func TestConfirmBeforeFirstLeaseDelaysWritesUntilReplicaIsOnline(t *testing.T) {
	s := newPrimary(t)
	s.observe()
	a := &Agent{}
	a.drivers.Update(func(all *map[shard.ID]*driver) { *all = map[shard.ID]*driver{0: s.driver} })
	c := s.copyAt(5)
	c.Members = make([]shard.Member, 3)
	c.HasLease = func() bool { return false }
	s.wantError(a.Confirm(s.Context(), c), errNeedsLease.Error())
	s.wantCommands("CAIRN.GUARD on")
	s.set("slave0:ip=b,port=1,state=wait_bgsave,offset=0,lag=0")
	s.observe()
	s.wantCommands("!CAIRN.GUARD")
	s.set("slave0:ip=b,port=1,state=online,offset=150,lag=0")
	s.observe()
	s.wantCommands("CAIRN.GUARD off")
}
