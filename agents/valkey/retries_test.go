package valkey

import (
	"fmt"
	"testing"
)

func TestOnlyFullSyncsThatEndWithoutLinkCauseAPause(t *testing.T) {
	// Each state has the bytes of all transfers, and those of the present one. The state {} is a restart.
	for name, c := range map[string]struct {
		states   [][2]int
		isPaused bool
	}{
		"one long sync":       {[][2]int{{500, 0}, {503, 0}, {550, 0}, {9550, 9000}, {99550, 99000}}, false},
		"counters a bit off":  {[][2]int{{50000, 50000}, {99000, 83000}, {99000, 99000}, {150000, 134000}}, false},
		"one failure":         {[][2]int{{9000, 9000}, {9500, 0}, {12000, 2500}}, false},
		"small snapshots":     {[][2]int{{258, 211}, {625, 320}, {625, 320}, {992, 320}}, true},
		"large snapshots":     {[][2]int{{9000, 9000}, {9500, 0}, {18000, 8500}, {19100, 100}}, true},
		"server exits, twice": {[][2]int{{9000, 9000}, {}, {9000, 9000}, {}}, true},
	} {
		var a syncAttempts
		from, s := source{address: "old1:6379"}, &settings{}
		a.mustPause(from, s)
		for _, state := range c.states {
			if state == [2]int{} {
				a.onRestart()
				continue
			}
			const format = "master_port:6379\ntotal_net_repl_input_bytes:%d\nmaster_sync_read_bytes:%d"
			a.observe(parseInfo(fmt.Sprintf(format, state[0], state[1])))
		}
		if got := a.mustPause(from, s); got != c.isPaused {
			t.Errorf("%s: got %t, want %t", name, got, c.isPaused)
		}
		if a.mustPause(from, &settings{}) {
			t.Errorf("%s: the pause outlasts a change of the settings", name)
		}
	}
}

func TestFormatOfForeignPrimary(t *testing.T) {
	for version, isReadable := range map[string]bool{"6.2.6": true, "7.2.4": true, "7.4.0": false, "8.0.1": false} {
		if err := checkFormat(info{"redis_version": version}, &settings{}); err == nil != isReadable {
			t.Errorf("Redis %s: got %v", version, err)
		}
	}
}
