package main

import (
	"archive/zip"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/allocator"
	"github.com/cairndb/cairn/internal/base"
)

// recordedPass returns a pass that replaces the replica of r7 on the failed node n3. edit stands for another version of
// the planner.
func recordedPass(t *testing.T, edit func(*allocator.Decision)) []byte {
	s := allocator.NewSnapshot()
	for id := range base.NodeID(4) {
		s.SetNode(allocator.Node{ID: id + 1, State: allocator.Active})
	}
	s.SetNode(allocator.Node{ID: 3, State: allocator.Failed})
	s.Put(allocator.Range{
		ID:       7,
		Keyspace: 100,
		Leader:   1,
		Replicas: []allocator.Replica{{Node: 1}, {Node: 2}, {Node: 3}},
	})
	pass := allocator.Pass{Input: s.State(), Limit: 1}
	pass.Decisions, _ = allocator.Decide(s, 0, 1)
	edit(&pass.Decisions[0])
	var record bytes.Buffer
	text := gzip.NewWriter(&record)
	if err := errors.Join(json.NewEncoder(text).Encode(pass), text.Close()); err != nil {
		t.Fatal(err)
	}
	return record.Bytes()
}

func TestReplayGolden(t *testing.T) {
	end := time.Date(2026, 12, 25, 12, 0, 0, 0, time.UTC)
	at := func(secondsBefore int64) int64 { return end.UnixMicro() - secondsBefore*1e6 }
	event := func(node int, secondsBefore int64, kind, message string) string {
		return fmt.Sprintf(`{"node_id": %d, "unix_micros": %d, "kind": %q, "message": %q, "of_a_newer_version": 1}`+
			"\n", node, at(secondsBefore), kind, message)
	}
	description, _ := json.Marshal(manifest{
		Created: end,
		Nodes: []manifestNode{
			{ID: 1, Name: "db1"},
			{ID: 2, Name: "db2"},
			{ID: 3, Name: "db3", Problem: "connection refused"},
		},
	})
	var file bytes.Buffer
	b := bundleWriter{zip: zip.NewWriter(&file)}
	path := filepath.Join(t.TempDir(), "bundle.zip")
	if err := errors.Join(
		b.add(manifestFile, description),
		b.add("n1/events.jsonl",
			[]byte(event(1, 3600, "KIND_HEALTH", "serves clients")+event(1, 50, "KIND_HEALTH", "n3 is failed"))),
		b.add("n2/events.jsonl",
			[]byte(event(2, 60, "KIND_HEALTH", "n3 is unreachable")+
				event(2, 40, "KIND_SLOW_REQUEST", "Put took 1s: OK"))),
		b.add(fmt.Sprintf("n1/passes/%d-0.json.gz", at(45)), recordedPass(t, func(*allocator.Decision) {})),
		b.add(fmt.Sprintf("n1/passes/%d-1.json.gz", at(20)), recordedPass(t, func(d *allocator.Decision) {
			d.Adds[0] = 5
		})),
		b.add(fmt.Sprintf("n1/passes/%d-2.json.gz", at(10)), []byte("a damaged record")),
		b.zip.Close(), os.WriteFile(path, file.Bytes(), 0o600),
	); err != nil {
		t.Fatal(err)
	}
	var got strings.Builder
	for _, flags := range []string{
		"",
		"--until 2026-12-25T11:59:30Z --kind health",
		"--until 2026-12-25T11:59:16Z --since 6s -o json",
		"--until 2026-12-25T09:00:00Z",
		"--until noon",
	} {
		stdout, stderr, code := cairn(t, nil, append([]string{"debug", "replay", path}, strings.Fields(flags)...)...)
		fmt.Fprintf(&got, "$ %s\n%s%sexit %d\n\n",
			strings.TrimSpace("cairn debug replay bundle.zip "+flags), stdout, stderr, code)
	}
	golden(t, "replay.txt", got.String())
}
