package main

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/snapfile"
)

func TestOverlappingSaveIsRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "daily.snap")
	for _, left := range []string{".part", ".part.lock"} { // left behind by a save that was killed
		if err := os.WriteFile(path+left, []byte("a longer leftover"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	var second error
	first := writeSnapshot(path, func(f *os.File) error {
		_, err := f.WriteString("first")
		second = writeSnapshot(path, func(*os.File) error { return nil })
		return err
	})
	if got, _ := os.ReadFile(path); string(got) != "first" || first != nil || second == nil ||
		!strings.Contains(second.Error(), "another command is writing") {
		t.Errorf("got the file %q and the errors %v and %v, want the first file and a refusal of the second save",
			got, first, second)
	}
	if left, _ := filepath.Glob(path + ".*"); len(left) > 0 {
		t.Errorf("got the temporary files %q, want none", left)
	}
}

// partialSnapshot writes a snapshot of one node. It has all of `default`, a part of `gap` and `tail`, and nothing of
// `none`. The revision of `gap` is ahead of the clock.
func partialSnapshot(t *testing.T) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "n1.snap")
	m, n := []byte("m"), []byte("n")
	err := writeSnapshot(path, func(f *os.File) error {
		w, err := snapfile.NewWriter(f, &kvpb.Beginning{OnlyNode: 1})
		if err != nil {
			return err
		}
		for _, k := range []*kvpb.Keyspace{
			{
				Name:       "default",
				Single:     true,
				KeyspaceId: uint64(base.KeyspaceDefault),
				Revision:   1,
				Replicas:   []*kvpb.ReplicaCopy{{End: m}, {Start: m}},
			},
			{Name: "gap", KeyspaceId: 107, Revision: 1 << 60, Replicas: []*kvpb.ReplicaCopy{{End: m}, {Start: n}}},
			{Name: "tail", KeyspaceId: 108, Revision: 1, Replicas: []*kvpb.ReplicaCopy{{End: m}}},
			{Name: "none", KeyspaceId: 109, Revision: 1},
		} {
			err = errors.Join(err, w.Keyspace(k), w.EndKeyspace(-1))
		}
		return errors.Join(err, w.Close())
	})
	if err != nil {
		t.Fatal(err)
	}
	return path
}

func TestRestoreWarnings(t *testing.T) {
	_, stderr, code := cairn(t, nil, "snapshot", "restore", partialSnapshot(t),
		"--store", filepath.Join(t.TempDir(), "store"), "--bump-revision", "1000", "--mark-compacted")
	for _, want := range []string{"spans of keys are missing in gap, tail, none:", "the revision of gap is ahead"} {
		if code != 0 || !strings.Contains(stderr, want) {
			t.Errorf("got exit code %d and %q, want 0 and %q", code, stderr, want)
		}
	}
}

func TestConvertRefusesKeyspaceWithoutReplica(t *testing.T) {
	_, stderr, code := cairn(t, nil, "snapshot", "convert", partialSnapshot(t),
		filepath.Join(t.TempDir(), "db"), "--keyspace", "none")
	if code != 1 || !strings.Contains(stderr, "no replica") {
		t.Errorf("got exit code %d and %q, want 1 and a refusal", code, stderr)
	}
}
