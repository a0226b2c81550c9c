package valkey

import (
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/shard"
)

func TestServersSaveInOrderOfArrival(t *testing.T) {
	var q saveQueue
	now := time.Now()
	want := func(id shard.ID, isFirst bool) {
		t.Helper()
		if got := q.enter(now, id); got != isFirst {
			t.Fatalf("shard %d: got first=%t, want %t", id, got, isFirst)
		}
	}
	want(2, true)
	want(1, false)
	want(0, false)
	want(2, true)
	q.leave(2)
	want(2, false)
	want(0, false)
	want(1, true)

	// Shard 1 stops answering.
	now = now.Add(savePlaceLife)
	want(0, false)
	now = now.Add(time.Second)
	want(0, true)
}

func TestAgentSavesOnlyWithoutOperatorsSavePoints(t *testing.T) {
	for _, c := range []struct {
		isCluster  bool
		parameters map[string]string
		want       bool
	}{
		{true, nil, true},
		{false, nil, false},
		{true, map[string]string{"save": ""}, false},
		{true, map[string]string{"save": "10 1"}, false},
		{true, map[string]string{"stop-writes-on-bgsave-error": "yes"}, false},
	} {
		s := merge(c.parameters, "" /* filePassword */, Document{Cluster: c.isCluster})
		if s.savesInTurn != c.want {
			t.Errorf("cluster=%t, %v: got savesInTurn=%t, want %t", c.isCluster, c.parameters, s.savesInTurn, c.want)
		}
	}
}

func TestRewriteIsDueWhenFileHasDoubled(t *testing.T) {
	s := merge(nil, "" /* filePassword */, Document{Cluster: true})
	s.normal.parameters = map[string]string{"auto-aof-rewrite-min-size": "100"}
	const idle = "role:master aof_enabled:1 aof_rewrite_in_progress:0 aof_rewrite_scheduled:0 " +
		"aof_last_bgrewrite_status:ok aof_base_size:100 aof_current_size:200 "
	for changes, want := range map[string]string{
		"":                                      "BGREWRITEAOF",
		"aof_current_size:199":                  "",
		"aof_base_size:10 aof_current_size:100": "",
		"aof_enabled:0":                         "",
		"aof_last_bgrewrite_status:err":         "",
		"rdb_bgsave_in_progress:1":              "",
		"role:slave master_link_status:down":    "",
	} {
		i, now := parseInfo(strings.ReplaceAll(idle+changes, " ", "\n")), time.Now()
		if got := i.dueSave(now, now.Add(-saveRetryPause), s); got != want {
			t.Errorf("%q: got %q, want %q", changes, got, want)
		}
	}
}
