package membership

import (
	"fmt"
	"strings"
	"testing"
)

func TestCheckAdvertised(t *testing.T) {
	for _, c := range []struct {
		advertise string
		join      []string
		ok        bool
	}{
		{"127.0.0.1:7401", []string{"127.0.0.1:7401", "localhost:7402", "[::1]:7403", "dns:localhost:7400"}, true},
		{"localhost:7400", nil, true},
		{"db1:7400", []string{"db1:7400", "db2:7400"}, true},
		{"localhost:7400", []string{"db1:7400"}, false},
		{"127.0.0.1:7400", []string{"127.0.0.1:7400", "10.0.0.2:7400"}, false},
		{"[::1]:7400", []string{"srv:_cairn._tcp.example.org"}, false},
		{"localhost:7400", []string{"dns:cairn.example.org:7400"}, false},
	} {
		err := CheckAdvertised(c.advertise, c.join)
		if (err == nil) != c.ok || err != nil && !strings.Contains(err.Error(), "--advertise") {
			t.Errorf("--advertise %s --join %q: got error %v, want success %t", c.advertise, c.join, err, c.ok)
		}
	}
}

// Without this check, each of the two nodes would wait for the other.
func TestTwoNodesAdvertiseOneAddress(t *testing.T) {
	ms := newWorld(t).machines(2)
	ms[0].cfg = JoinConfig{Addresses: addresses(ms), Expect: 2}
	ms[0].start()
	ms[1].cfg = JoinConfig{Addresses: addresses(ms), Expect: 2}
	ms[1].cfg.Self = ms[0].joiner.self()
	ms[1].start()
	seen, err := ms[1].joiner.probeAll(t.Context(), 0)
	if err != nil || !strings.Contains(fmt.Sprint(seen.conflict), "advertises "+ms[0].address+", like this one") {
		t.Errorf("got %+v, error %v; want a conflict with %s", seen, err, ms[0].address)
	}
}
