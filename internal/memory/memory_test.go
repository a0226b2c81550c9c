package memory

import (
	"testing"
	"testing/fstest"
)

func TestCgroupLimitIsLowestOfAncestors(t *testing.T) {
	type files = map[string]string
	for name, c := range map[string]struct {
		own   string
		files files
		want  Limit
	}{
		"none":         {"", nil, Unlimited},
		"v2 unlimited": {"0::/a", files{"a/memory.max": "max"}, Unlimited},
		"v2 parent":    {"0::/a/b:c", files{"a/b:c/memory.max": "900", "a/memory.max": "500"}, 500},
		"v2 high":      {"0::/a", files{"a/memory.max": "900", "a/memory.high": "500"}, 500},
		"v2 container": {"0::/", files{"memory.max": "500"}, 500},
		"v1":           {"5:cpu:/b\n4:memory:/a\n0::/", files{"memory/a/memory.limit_in_bytes": "500"}, 500},
		"v1 container": {"4:memory:/docker/a", files{"memory/memory.limit_in_bytes": "500"}, 500},
	} {
		root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(c.own + "\n")}}
		for file, text := range c.files {
			root["sys/fs/cgroup/"+file] = &fstest.MapFile{Data: []byte(text + "\n")}
		}
		if got, _ := cgroupLimit(root); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}

func TestNodeTakesShareOfProcess(t *testing.T) {
	const gib = 1 << 30
	for p, want := range map[Process][2]Limit{
		{Unlimited, Unlimited, Unlimited}:       {gib, gib},
		{64 * gib, Unlimited - 4095, Unlimited}: {16 * gib, gib}, // version 1 reports such a value for no limit
		{4 * gib, Unlimited, Unlimited}:         {4 * gib, gib},
		{16 * gib, Unlimited, Unlimited}:        {8 * gib, gib},
		{64 * gib, 2 * gib, Unlimited}:          {2 * gib, gib / 2},
		{64 * gib, 2 * gib, gib}:                {gib, gib / 4},
		{64 * gib, gib / 16, gib}:               {MinLimit, MinLimit},
	} {
		if got := [2]Limit{p.Dedicated(), p.Shared()}; got != want {
			t.Errorf("%+v: got %v for a dedicated and a shared process, want %v", p, got, want)
		}
	}
}

func TestFullBudgetDelaysOnlyLargeResponsesToClients(t *testing.T) {
	b := NewBudget(MinLimit)
	others := b.NewHold()
	for others.TryGrow(others.Bytes() + freeBytes) {
	}
	client, peer := b.NewAccount(1), b.NewPeerAccount(0)
	got := [...]error{client.Charge(1000), client.Charge(1 << 20), client.Charge(1 << 30), peer.Charge(1 << 20)}
	if want := [...]error{nil, ErrNoRoom, ErrTooLarge, nil}; got != want {
		t.Errorf("small, large, huge and forwarded response: got %v, want %v", got, want)
	}
	others.Shrink(0)
	peer.Shrink(0)
	if held := b.Stats().Held; held != 0 {
		t.Errorf("%d bytes are held at the end, want 0", held)
	}
}
