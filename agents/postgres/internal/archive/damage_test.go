package archive

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/backup"
	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/agents/postgres/internal/local"
	"github.com/cairndb/cairn/agents/postgres/internal/local/localtest"
	"github.com/cairndb/cairn/agents/postgres/internal/pages/pagestest"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/disk"
)

// newDamagedCopy returns a whole copy in which the second page of a table is damaged.
func newDamagedCopy(t *testing.T, tool *backup.Config) *local.Instance {
	in := localtest.New(t, durable.State{Phase: durable.Whole})
	in.Config().Backup = tool
	pagestest.Fill(t, in.Server().Data)
	pagestest.Overwrite(t, in.Server().Path(pagestest.Table), 9000)
	return in
}

// recordedPgBackRest lists one backup as pgBackRest has, and creates the file expired when it is asked to expire.
func recordedPgBackRest(t *testing.T, isDamaged bool) (_ *backup.Config, expired string) {
	dir := t.TempDir()
	info, err := filepath.Abs("../backup/testdata/info-set.json")
	if err != nil {
		t.Fatal(err)
	}
	script := fmt.Sprintf(`#!/bin/sh
		case $3 in
		info) sed 's/"error":true/"error":%t/' %s;;
		expire) touch %s/expired;;
		esac`, isDamaged, info, dir)
	if err := os.WriteFile(dir+"/pgbackrest", []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	return &backup.Config{PgBackRest: map[string]string{"cmd": dir + "/pgbackrest"}}, dir + "/expired"
}

func wantText(t *testing.T, got any, want string) {
	t.Helper()
	if !strings.Contains(fmt.Sprint(got), want) {
		t.Errorf("got %q, want %q in it", fmt.Sprint(got), want)
	}
}

func TestDamageIsReportedUntilPageIsRepaired(t *testing.T) {
	in := newDamagedCopy(t, &backup.Config{Commands: &backup.Commands{}})
	const page = "page 1 of " + pagestest.Table
	wantText(t, NewKeeper(in).refuseDamagedCopy(t.Context()), page)
	in.ForgetServer()
	restarted := NewKeeper(in)
	wantText(t, restarted.ReviewDamage(t.Context()), "<nil>")
	if worst := in.Status().Conditions.Worst(); !worst.Corrupt || worst.Effect != shard.Unfit {
		t.Errorf("got %+v, want corrupt data that makes the copy unfit", worst)
	}
	wantText(t, in.Status().Conditions.Worst().Text, page)
	wantText(t, in.Status().Conditions.Warnings(), "cairn shard rebuild")

	pagestest.WriteTable(t, in.Server().Path(pagestest.Table))
	wantText(t, restarted.refuseDamagedCopy(t.Context()), "<nil>")
	if st := in.Status(); len(st.Conditions) > 0 {
		t.Errorf("after the repair: got %+v", st.Conditions)
	}
}

func TestDataWithoutChecksumsIsBackedUp(t *testing.T) {
	in := newDamagedCopy(t, &backup.Config{Commands: &backup.Commands{}})
	pagestest.DisableChecksums(t, in.Server().Data)
	wantText(t, NewKeeper(in).refuseDamagedCopy(t.Context()), "<nil>")
}

func TestOnlyNewIntactBackupLetsOthersExpire(t *testing.T) {
	for _, c := range []struct {
		isDamaged bool
		before    []backup.Backup
		want      string
	}{
		{want: "<nil>"},
		{before: []backup.Backup{{Name: "20270104-011717F"}}, want: "does not list the backup"},
		{isDamaged: true, want: "backup 20270104-011717F is damaged, because"},
	} {
		tool, expired := recordedPgBackRest(t, c.isDamaged)
		k := NewKeeper(newDamagedCopy(t, tool))
		err := k.concludeBackup(t.Context(), c.before)
		wantText(t, err, c.want)
		if got := disk.Exists(expired); got != (err == nil) {
			t.Errorf("%s: backups have expired: %t", c.want, got)
		}
		if err := k.refuseDamagedCopy(t.Context()); (err != nil) != c.isDamaged {
			t.Errorf("%s: got %v before the next backup", c.want, err)
		}
	}
}

func TestIncrementalBackupNeedsIntactChain(t *testing.T) {
	full, incremental := backup.Backup{}, backup.Backup{Incremental: true}
	damagedFull, damagedIncremental := backup.Backup{Damaged: true}, backup.Backup{Incremental: true, Damaged: true}
	for want, chains := range map[bool][][]backup.Backup{
		false: {nil, {damagedFull, full, incremental}},
		true:  {{full, damagedFull, incremental}, {full, damagedIncremental, incremental}},
	} {
		for _, backups := range chains {
			if got := hasDamagedChain(backups); got != want {
				t.Errorf("%+v: got %t, want %t", backups, got, want)
			}
		}
	}
}
