package valkey

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestDefaultBacklogLeavesOperatorsLimitsAlone(t *testing.T) {
	for _, c := range []struct{ maxmemory, buffer, want uint64 }{
		{0, 0, 64 << 20},
		{4 << 30, 0, 64 << 20},
		{64 << 20, 0, 4 << 20},
		{4 << 30, 8 << 20, 8 << 20},
		{1, 0, minBacklogBytes},
	} {
		r := readBack{parameters: map[string]string{
			"maxmemory":                  fmt.Sprint(c.maxmemory),
			"client-output-buffer-limit": fmt.Sprintf("slave %d 0 0", c.buffer),
		}}
		if got := r.defaultBacklog(); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}

func TestMaxmemoryFallsLastAndRisesFirst(t *testing.T) {
	limit := func(value string) readBack { return readBack{parameters: map[string]string{"maxmemory": value}} }
	for change, want := range map[[2]string]int{{"0", "5"}: 2, {"9", "5"}: 2, {"5", "9"}: 0, {"5", "0"}: 0} {
		got := inSafeOrder([]string{"hz", "maxmemory", backlogSize}, limit(change[0]), limit(change[1]))
		if len(got) != 3 || slices.Index(got, "maxmemory") != want {
			t.Errorf("%v: got %v, want maxmemory at index %d", change, got, want)
		}
	}
}

// Valkey starts with fewer clients if it cannot raise its limit of open files.
func TestMaxclientsThatServerHasLoweredIsRefused(t *testing.T) {
	s := merge(map[string]string{"maxclients": "50000"}, "", Document{})
	s.normal.parameters = map[string]string{"maxclients": "4064", "repl-timeout": "60"}
	if got := fmt.Sprint(errorOf(s.conflicts())); !strings.Contains(got, "allows only 4064") {
		t.Errorf("got %s, want a refusal", got)
	}
}

// With a policy such as volatile-lru, only the errors show that no key can be evicted.
func TestRefusedWritesAreReportedUntilThereIsRoom(t *testing.T) {
	var w refusalWatch
	start := time.Now()
	for _, step := range []struct {
		after        time.Duration
		used, errors int
		isReported   bool
	}{
		{0, 99, 5, false}, // the errors may be old
		{time.Second, 99, 6, true},
		{refusalMemory, 99, 6, true},
		{2 * refusalMemory, 99, 6, false},
		{3 * refusalMemory, 99, 7, true},
		{3 * refusalMemory, 50, 7, false},
	} {
		i := parseInfo(fmt.Sprintf("role:master\nmaxmemory:100\nmaxmemory_policy:volatile-lru\nused_memory:%d\n"+
			"errorstat_OOM:count=%d", step.used, step.errors))
		if got := w.observe(start.Add(step.after), i, &settings{}); len(got) > 0 != step.isReported {
			t.Errorf("%+v: got %v", step, got)
		}
	}
}
