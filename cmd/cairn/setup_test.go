package main

import (
	"cmp"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/cmd/cairn/internal/setup"
	"github.com/cairndb/cairn/internal/provision/initial"
	"github.com/cairndb/cairn/shard/profile"
)

func TestRecoveryTakesOverOnlyIfAsked(t *testing.T) {
	const secrets = "database: shop\npassword: a\npassphrase: b\n"
	for _, c := range []struct {
		file  string
		flags databaseFlags
		want  string
	}{
		{"backup: /b", databaseFlags{}, "kv --restore-from /b: take-over false, schedules false"},
		{"backup: /b", databaseFlags{toTime: "2026-03-01 15:05+01"}, "schedules false, at 2026-03-01 14:05"},
		{"backup: /b", databaseFlags{takeOver: true}, "kv --backup /b: take-over true, schedules true"},
		{"backup: /b\npostgres: 17", databaseFlags{}, "has the unknown keys [postgres]"},
		{"restore_from: /b", databaseFlags{}, "kv --restore-from /b: take-over false"},
		{"restore_from: /b", databaseFlags{takeOver: true}, "needs the recovery.txt of the original"},
	} {
		f := c.flags
		f.recoveryFile, f.layout = filepath.Join(t.TempDir(), "recovery.txt"), initial.Layout{Replicas: 3}
		if err := os.WriteFile(f.recoveryFile, []byte(secrets+c.file), 0o600); err != nil {
			t.Fatal(err)
		}
		agent := &installed.Agent{Profile: profile.Profile{Name: "kv", Creates: profile.CreatesDatabase}}
		m := &setup.Machine{Address: netip.MustParseAddr("10.0.0.1"), Agent: agent}
		s, err := f.parse(&installer{machine: m})
		got := fmt.Sprint(err)
		if err == nil {
			got = fmt.Sprintf("%s: take-over %t, schedules %t, at %s",
				m.JoinCommand(), s.restore.TakeOver, s.layout.Backups, s.restore.Time)
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("%s, %+v: got %q, want %q", c.file, c.flags, got, c.want)
		}
	}
}

func TestRepeatedSetupSettlesTheLayout(t *testing.T) {
	three := initial.Layout{Replicas: 3}
	one := initial.Layout{Replicas: 1, Grows: true}
	witness := initial.Layout{Replicas: 2, Witnesses: 1}
	for _, c := range []struct {
		name           string
		written, flags initial.Layout // without flags, they are zero
		edit           string
		exists         bool
		want           string // the layout of the run and that of the file, or an error
	}{
		{"fewer machines", three, one, "", false, "1+0, file 1+0"},
		{"a witness", three, witness, "", false, "2+1, file 2+1"},
		{"more machines", one, three, "", false, "3+0, file 3+0"},
		{"no flags", one, initial.Layout{}, "", false, "1+0, file 1+0"},
		{"edited, and the same flags", one, one, "# mine\n", false, "1+0, file 1+0"},
		{"edited, and other flags", three, one, "# mine\n", false, "change its policy, or remove the file"},
		{"the group exists", one, three, "", true, "change its policy and run cairn apply"},
	} {
		agent := &installed.Agent{Profile: profile.Profile{Name: "kv", Group: "kv"}}
		s := &databaseSetup{installer: &installer{machine: &setup.Machine{Agent: agent}}}
		s.layout, s.layoutIsChosen = cmp.Or(c.flags, three), c.flags.Replicas > 0
		present, err := s.firstDeclaration(c.written)
		if err != nil {
			t.Fatal(err)
		}
		text, err := s.chooseDeclaration(present+c.edit, !c.exists)
		got := fmt.Sprint(err)
		if _, group, parseErr := s.parseDeclaration(text); err == nil && parseErr == nil {
			file := initial.LayoutOf(text, group)
			got = fmt.Sprintf("%d+%d, file %d+%d", s.layout.Replicas, s.layout.Witnesses, file.Replicas, file.Witnesses)
		}
		if !strings.HasSuffix(got, c.want) {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

func shardedMachine() *setup.Machine {
	return &setup.Machine{Address: netip.MustParseAddr("10.0.0.1"), Agent: &installed.Agent{Profile: profile.Profile{
		Name:        "kv",
		Group:       "kv",
		Sharding:    &profile.Sharding{Max: 16, Setting: "spread"},
		Declaration: "{{if .Shards}}settings: {spread: true}{{end}}",
	}}}
}

func TestRepeatedSetupSettlesTheShards(t *testing.T) {
	for _, c := range []struct {
		name          string
		written, flag int
		replicas      int // 0: no flag
		exists        bool
		want          string // the shards of the run and those of the file, or an error
	}{
		{"no flag", 12, 0, 0, true, "12, file 12"},
		{"fewer machines", 12, 0, 1, false, "12, file 12"},
		{"another number", 12, 6, 0, false, "6, file 6"},
		{"shards after all", 0, 1, 0, false, "1, file 1"},
		{"the group exists", 12, 6, 0, true, "their number cannot change"},
		{"the group has no shards", 0, 6, 0, true, "their number cannot change"},
	} {
		s := &databaseSetup{installer: &installer{machine: shardedMachine()}}
		s.layout.Replicas, s.layoutIsChosen = cmp.Or(c.replicas, 3), c.replicas > 0
		s.setShards(c.flag)
		present, err := s.firstDeclaration(initial.Layout{Replicas: 3, Shards: c.written})
		if err != nil {
			t.Fatal(err)
		}
		s.adoptShards(present)
		text, err := s.chooseDeclaration(present, !c.exists)
		got := fmt.Sprint(err)
		if _, group, parseErr := s.parseDeclaration(text); err == nil && parseErr == nil {
			got = fmt.Sprintf("%d, file %d", s.machine.Shards, initial.ShardsOf(s.machine.Agent.Profile, group))
		}
		if !strings.HasSuffix(got, c.want) {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}

func TestRecoveryFileDecidesTheShards(t *testing.T) {
	for _, c := range []struct {
		recorded, flag int
		want           string
	}{
		{12, 0, "kv --shards 12 --restore-from /b"},
		{12, 12, "kv --shards 12 --restore-from /b"},
		{12, 6, "omit the flag"},
		{0, 6, "omit the flag"},
		{17, 0, "valid: 1 to 16"},
	} {
		f := databaseFlags{recoveryFile: filepath.Join(t.TempDir(), "recovery"), layout: initial.Layout{Replicas: 3}}
		text := fmt.Sprint("passphrase: b\nbackup: /b\nshards: ", c.recorded)
		if err := os.WriteFile(f.recoveryFile, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		m := shardedMachine()
		m.Shards = c.flag
		_, err := f.parse(&installer{machine: m})
		got := m.JoinCommand()
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestShardsExcludeVirtualIP(t *testing.T) {
	m := shardedMachine()
	m.Shards, m.VirtualIP = 2, netip.MustParseAddr("10.0.0.100")
	if got := fmt.Sprint(m.Check(t.Context()).Problems); !strings.Contains(got, "omit --virtual-ip") {
		t.Errorf("got the problems %s, want a refusal of the virtual IP address", got)
	}
}
