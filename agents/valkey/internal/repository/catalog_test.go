package repository

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"
)

var firstDay = time.Date(2026, 3, 1, 2, 0, 0, 0, time.UTC)

// lost stands for a backup whose snapshot is missing.
const lost = -1

// catalogOf returns daily backups with the given numbers of keys.
func catalogOf(keys ...int64) Catalog {
	var listing, manifests strings.Builder
	for i, n := range keys {
		at := firstDay.AddDate(0, 0, i)
		m := Manifest{Name: nameOf(int64(i+1), at), Started: at, Finished: at, Bytes: 100, SHA256: "0", Keys: n}
		_ = json.NewEncoder(&manifests).Encode(m)
		fmt.Fprintf(&listing, "%s.json;1\n", m.Name)
		if n != lost {
			fmt.Fprintf(&listing, "%s.rdb;100\n", m.Name)
		}
	}
	return newCatalog(parseListing(listing.String()), manifests.String())
}

// remaining returns the keys of the backups that do not expire.
func remaining(c Catalog, keep int) (keys []int64) {
	for _, b := range c.Backups {
		if !slices.Contains(c.expired(keep), b.Name+manifestSuffix) {
			keys = append(keys, b.Keys)
		}
	}
	return keys
}

func TestRetention(t *testing.T) {
	for name, tc := range map[string]struct{ keys, want []int64 }{
		"the oldest expire":                 {[]int64{5, 6, 7, 8}, []int64{7, 8}},
		"damaged backups do not count":      {[]int64{5, 6, 7, lost, lost}, []int64{6, 7, lost, lost}},
		"empty backups displace not all":    {[]int64{5, 6, 0, 0, 0}, []int64{6, 0, 0}},
		"nor do those of a wiped database":  {[]int64{900, 1000, 3, 4, 5}, []int64{1000, 4, 5}},
		"a database that has grown again":   {[]int64{1000, 0, 500, 600, 700}, []int64{600, 700}},
		"each of two collapses spares one":  {[]int64{1000, 50, 0, 0, 0}, []int64{1000, 50, 0, 0}},
		"a repository with too few backups": {[]int64{lost, 5}, []int64{lost, 5}},
	} {
		if got := remaining(catalogOf(tc.keys...), 2); !slices.Equal(got, tc.want) {
			t.Errorf("%s: got %v, want %v", name, got, tc.want)
		}
	}
}

func TestBackupWhoseManifestCannotBeReadDoesNotExpire(t *testing.T) {
	c := catalogOf(1000, 0, 0)
	var manifests strings.Builder
	for _, b := range c.Backups[1:] {
		_ = json.NewEncoder(&manifests).Encode(b.Manifest)
	}
	if got := newCatalog(c.files, manifests.String()).expired(2); len(got) > 0 {
		t.Errorf("got the expired files %v, want none", got)
	}
}

func TestRetentionKeepsEnoughIntactBackupsAndOneWithKeys(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		keys := rapid.SliceOf(rapid.SampledFrom([]int64{lost, 0, 1, 50, 60, 5000})).Draw(t, "keys")
		keep := rapid.IntRange(1, 4).Draw(t, "keep")
		count := func(all []int64, least int64) int {
			return len(slices.DeleteFunc(slices.Clone(all), func(n int64) bool { return n < least }))
		}
		got := remaining(catalogOf(keys...), keep)
		if count(got, 0) < min(keep, count(keys, 0)) || count(got, 1) < min(1, count(keys, 1)) {
			t.Fatalf("of %v, only %v remain", keys, got)
		}
		if most := keep + 3; count(got, 0) > most { // these numbers of keys allow three collapses
			t.Fatalf("%v remain, want at most %d intact backups", got, most)
		}
	})
}

func TestChoiceOfBackup(t *testing.T) {
	c := catalogOf(1, lost, 3)
	for target, want := range map[Target]string{
		{}:                                    "000003_",
		{Time: firstDay}:                      "000001_",
		{Time: firstDay.Add(23 * time.Hour)}:  "000001_",
		{Time: firstDay.Add(25 * time.Hour)}:  "is damaged, because its snapshot is missing",
		{Time: firstDay.Add(-time.Second)}:    "no backup fits the target",
		{Name: "000001_20260301-020000"}:      "000001_",
		{Name: "000001_20260301-020000.json"}: "no backup fits the target",
	} {
		b, err := c.Choose(target)
		if err != nil && strings.HasSuffix(want, "_") || !strings.Contains(fmt.Sprint(b.Name, err), want) {
			t.Errorf("%+v: got %q and the error %v, want %q", target, b.Name, err, want)
		}
	}
}

func FuzzCatalog(f *testing.F) {
	f.Add("000001_20260301-020000.json;9\n000001_20260301-020000.rdb;5\nnotes.txt;1\n",
		`{"name":"000001_20260301-020000","sha256":"0","bytes":5}`)
	f.Fuzz(func(t *testing.T, listing, manifests string) {
		c := newCatalog(parseListing(listing), manifests)
		newest, err := c.Choose(Target{})
		for _, name := range append(c.expired(1), c.unfinished()...) {
			if !fileName.MatchString(name) || err == nil && name == newest.Name+snapshotSuffix {
				t.Errorf("the file %q would be deleted", name)
			}
		}
	})
}
