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
