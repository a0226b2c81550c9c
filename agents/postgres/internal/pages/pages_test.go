package pages

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/agents/postgres/internal/pages/pagestest"
	"github.com/cairndb/cairn/agents/postgres/internal/server"
)

const (
	table         = pagestest.Table
	secondPageLSN = 0x875E58
)

func newChecker(t *testing.T) (Checker, server.Server) {
	s := server.Server{Data: t.TempDir()}
	pagestest.Fill(t, s.Data)
	c, err := NewChecker(t.Context(), s)
	must(t, err)
	return c, s
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantDamage(t *testing.T, c Checker, want ...Page) {
	t.Helper()
	if got, err := c.CheckAll(t.Context()); err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v and the error %v, want %v", []Page(got), err, want)
	}
}

func TestEachPartOfPageIsCovered(t *testing.T) {
	c, s := newChecker(t)
	wantDamage(t, c)
	for _, offset := range []int64{0, 8, 4000, 8184, 8192, 3*8192 - 8} {
		pagestest.WriteTable(t, s.Path(table))
		pagestest.Overwrite(t, s.Path(table), offset)
		wantDamage(t, c, Page{table, uint32(offset / 8192)})
	}
}

func TestAllRelationsAreChecked(t *testing.T) {
	c, s := newChecker(t)
	must(t, os.Symlink(t.TempDir(), s.Path("pg_tblspc/7")))
	must(t, os.Symlink(t.TempDir(), s.Path("pg_tblspc/8"))) // its tablespace was dropped
	relations := []string{"global/1262", "base/1/9_fsm", "base/1/9_vm", "pg_tblspc/7/" + s.VersionDir() + "/5/9"}
	others := []string{"base/1/t3_9", "base/1/pg_internal.init", "base/pgsql_tmp/set/1", "pg_tblspc/7/PG_14_1/5/9"}
	for _, file := range slices.Concat(relations, others) {
		pagestest.WriteTable(t, s.Path(file))
		pagestest.Overwrite(t, s.Path(file), 100)
	}
	var want []Page
	for _, file := range relations {
		want = append(want, Page{File: file})
	}
	wantDamage(t, c, want...)
}

func TestChecksumCoversPlaceOfPage(t *testing.T) {
	c, s := newChecker(t)
	content, err := os.ReadFile(s.Path(table))
	must(t, err)
	c.pagesPerFile = 2
	must(t, os.WriteFile(s.Path(table+".1"), content[2*8192:], 0o600))
	wantDamage(t, c)
	must(t, os.WriteFile(s.Path(table+".1"), content[8192:], 0o600))
	wantDamage(t, c, Page{table + ".1", 0})
}

func TestNewPagesAreIntactAndCutPagesAreNot(t *testing.T) {
	c, s := newChecker(t)
	must(t, os.Truncate(s.Path(table), 4*8192+100))
	wantDamage(t, c)
	must(t, os.Truncate(s.Path(table), 8192+12))
	wantDamage(t, c.BeforeReplay(0, 1<<40), Page{table, 1})
}

func TestOnlyPagesThatReplayReplacesAreSkipped(t *testing.T) {
	c, s := newChecker(t)
	pagestest.Overwrite(t, s.Path(table), 9000)
	wantDamage(t, c.BeforeReplay(secondPageLSN, secondPageLSN))
	wantDamage(t, c.BeforeReplay(secondPageLSN+1, 1<<40), Page{table, 1})
	wantDamage(t, c.BeforeReplay(0, secondPageLSN-1), Page{table, 1})
}

func TestPageThatChangesIsNotDamaged(t *testing.T) {
	c, s := newChecker(t)
	f, err := os.Open(s.Path(table))
	must(t, err)
	defer f.Close()
	if stays, err := c.staysTheSame(t.Context(), f, 1, make([]byte, 8192)); stays || err != nil {
		t.Errorf("got %t and the error %v, want a change", stays, err)
	}
}

func TestRecheckEndsOnlyWhenWholeFileIsIntact(t *testing.T) {
	c, s := newChecker(t)
	pagestest.Overwrite(t, s.Path(table), 100)
	got, err := c.Recheck(t.Context(), Damage{{table, 2}, {"base/5/99", 0}})
	if want := (Damage{{table, 0}}); err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v and the error %v, want %v", []Page(got), err, want)
	}
}

func TestDirectoryThatCannotBeCheckedIsNotIntact(t *testing.T) {
	c, s := newChecker(t)
	must(t, os.Rename(s.Path("base"), filepath.Join(t.TempDir(), "base")))
	if _, err := c.CheckAll(t.Context()); err == nil {
		t.Error("without the directory base: got no error")
	}
	pagestest.DisableChecksums(t, s.Data)
	if _, err := NewChecker(t.Context(), s); !errors.Is(err, ErrNoChecksums) {
		t.Errorf("got %v, want %v", err, ErrNoChecksums)
	}
	pagestest.EditControlData(t, s.Data, "", "WARNING: Calculated CRC checksum does not match value stored in file.\n")
	if _, err := NewChecker(t.Context(), s); !strings.Contains(fmt.Sprint(err), "pg_control is damaged") {
		t.Errorf("got %v, want an error about pg_control", err)
	}
}
