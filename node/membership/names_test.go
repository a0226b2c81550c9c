package membership

import (
	"strings"
	"testing"

	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
)

func TestDefaultName(t *testing.T) {
	for _, c := range []struct{ host, advertise, want string }{
		{"db1.example.org", "db1.example.org:7400", "db1"},
		{"laptop", "127.0.0.1:7402", "laptop-7402"},
		{"n3", "10.0.0.3:7400", "n3-7400"}, // n3 is a node id
		{"", "10.0.0.3:7401", "node-7401"},
		{"żółw", "10.0.0.3:7400", "node"},
		{strings.Repeat("a", 62), "10.0.0.3:7400", "node"},
		{strings.Repeat("a", 61), "10.0.0.3:7401", strings.Repeat("a", 58) + "-7401"},
	} {
		if got := DefaultName(c.host, c.advertise); got != c.want || CheckName(got) != nil {
			t.Errorf("DefaultName(%q, %q) = %q (%v), want %q", c.host, c.advertise, got, CheckName(got), c.want)
		}
	}
}

// A chosen name is refused if another node has it. A default name gets a number instead.
func TestNamesAreUnique(t *testing.T) {
	w := newWorld(t)
	ms := w.cluster(5)
	announce := func(m *machine, name string, chosen bool) (*metapb.NodeRecord, error) {
		t.Helper()
		m.stop()
		m.cfg.Self = &metapb.NodeRecord{Address: m.address, Version: base.Release, Name: name, NameChosen: chosen}
		m.start()
		id := m.mustEnter().NodeId
		if _, err := m.announce(); err != nil {
			return nil, err
		}
		return ms[0].record(t, id), nil
	}
	for _, c := range []struct {
		step   string
		node   int
		name   string
		chosen bool
		want   string // the node's name, or a part of the refusal
	}{
		{"a chosen name", 1, "alpha", true, "alpha"},
		{"a default name", 2, "box", false, "box"},
		{"a default name that is taken", 3, "box", false, "box-2"},
		{"a restart without --name", 1, "box", false, "alpha"},
		{"a chosen name that is taken", 2, "alpha", true, "the name alpha is in use by n2 at"},
		{"another chosen name", 1, "beta", true, "beta"},
		{"the name that became free", 2, "alpha", true, "alpha"},
		{"the longest name", 1, strings.Repeat("a", 63), true, strings.Repeat("a", 63)},
		{"a default name without room for a number", 4, strings.Repeat("a", 63), false, strings.Repeat("a", 61) + "-2"},
		{"a name that looks like an id", 2, "n1", true, "looks like a node id"},
	} {
		r, err := announce(ms[c.node], c.name, c.chosen)
		switch {
		case err != nil && (!isRefused(err) || !strings.Contains(err.Error(), c.want)):
			t.Errorf("%s: got error %v, want %q", c.step, err, c.want)
		case err == nil && r.Name != c.want:
			t.Errorf("%s: got name %q, want %q", c.step, r.Name, c.want)
		}
	}
}
