package backup

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// replayPgBackRest returns a tool that prints what pgBackRest 2.45 has printed, and a function that lists its calls.
// The repository has an intact backup, a damaged one, an incremental one on top of that, and another damaged one. edit
// is a script of sed that changes this list.
func replayPgBackRest(t *testing.T, help, edit string) (_ pgBackRest, calls func() string) {
	dir := t.TempDir()
	testdata, err := filepath.Abs("testdata")
	if err != nil {
		t.Fatal(err)
	}
	script := fmt.Sprintf(`#!/bin/sh
		shift 2
		case "$*" in
		help*) printf 'default: y\n%s\n';;
		info*--set=*) cat %s/info-set.json;;
		info*) sed '%s' %[2]s/info.json;;
		*) echo "$*" >> %[4]s/calls;;
		esac`, help, testdata, edit, dir)
	if err := os.WriteFile(dir+"/pgbackrest", []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	return pgBackRest{options: map[string]string{"cmd": dir + "/pgbackrest"}}, func() string {
		text, _ := os.ReadFile(dir + "/calls") // there may be none
		return regexp.MustCompile(` --log\S+`).ReplaceAllString(string(text), "")
	}
}

func TestDamageIsReadFromRepository(t *testing.T) {
	tool, _ := replayPgBackRest(t, "", "")
	info, err := tool.Info(t.Context())
	var got []bool
	for _, b := range info.Backups {
		got = append(got, b.Damaged)
	}
	if want := []bool{false, true, true, true}; err != nil || !slices.Equal(got, want) {
		t.Fatalf("got %v and the error %v, want %v", got, err, want)
	}
	files, err := tool.DamagedFiles(t.Context(), info.Backups[1].Name)
	if err != nil || !slices.Equal(files, []string{"base/5/16384"}) {
		t.Errorf("got %v and the error %v, want the file of the table", files, err)
	}
	if _, err := tool.DamagedFiles(t.Context(), "other"); err == nil {
		t.Error("got no error for a backup that does not exist")
	}
}

func TestToolMayNotExpireOrDiscardOnItsOwn(t *testing.T) {
	tool, calls := replayPgBackRest(t, "", "")
	err := tool.BackUp(t.Context(), false /* incremental */)
	if err != nil || !strings.Contains(calls(), "--no-expire-auto --reset-checksum-page") {
		t.Errorf("got the calls %q and the error %v", calls(), err)
	}
	tool.options[queueOption] = "1GB"
	info, err := tool.Info(t.Context())
	if !strings.Contains(tool.ArchiveCommand(), "--reset-"+queueOption) || len(info.UnsafeOptions) != 1 {
		t.Errorf("got %q, the unsafe options %v and the error %v", tool.ArchiveCommand(), info.UnsafeOptions, err)
	}
}

func TestExpireDoesNotCountDamagedBackups(t *testing.T) {
	const lastIsIntact = `s/"error":true/"error":false/3`
	for _, c := range []struct{ name, help, edit, want string }{
		{"no newer intact backup", "", "", ""},
		{"expire-auto=n", "current: false", lastIsIntact, ""},
		{"no damage", "current: true", `s/"error":true/"error":false/g`, "expire\n"},
		{
			"between intact backups", "", lastIsIntact,
			"expire --set=20270104-011717F --repo=1 --repo1-retention-archive=9999999\nexpire\n",
		},
	} {
		tool, calls := replayPgBackRest(t, c.help, c.edit)
		if err := tool.Expire(t.Context()); err != nil || calls() != c.want {
			t.Errorf("%s: got the calls %q and the error %v, want %q", c.name, calls(), err, c.want)
		}
	}
}

// Each letter is a backup: F is full, I is incremental, and lower case is damaged. A bar is a major upgrade.
func TestExpiryDeletesOnlyRedundantDamagedBackups(t *testing.T) {
	for repository, want := range map[string]string{
		"FF":    "[] true",
		"FiF":   "[] true",
		"fF":    "[] true",
		"FffF":  "[1 2] true",
		"FfI":   "[] false",
		"FfFfI": "[] false",
		"F|fF":  "[] true",
		"Ff|F":  "[] true",
	} {
		var backups []stanzaBackup
		var database databaseKey
		for i, letter := range repository {
			if letter == '|' {
				database.ID++
				continue
			}
			backups = append(backups, stanzaBackup{
				Label:    fmt.Sprint(i),
				Type:     backupType(letter == 'i' || letter == 'I'),
				Error:    letter >= 'a',
				Database: database,
			})
		}
		redundant, mayExpire := planExpiry(backups)
		var labels []string
		for _, b := range redundant {
			labels = append(labels, b.Label)
		}
		if got := fmt.Sprint(labels, mayExpire); got != want {
			t.Errorf("%s: got %s, want %s", repository, got, want)
		}
	}
}
