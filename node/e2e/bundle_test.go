package e2e

import (
	"archive/zip"
	"compress/gzip"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// A bundle has the records of all nodes that answer, also without a quorum. It has no secrets, and the planner decides
// the same on its inputs.
func TestBundleAndReplay(t *testing.T) {
	addrs := freeAddrs(t, 3)
	db1 := newProc(t, "db1", addrs[0], "--name", "db1", "--secure", "--bootstrap-expect", "1")
	db1.start()
	// want repeats a command until its output and its error match. The argument BUNDLE stands for a new file.
	var bundle string
	want := func(pattern, command string) {
		t.Helper()
		eventually(t, 2*time.Minute, func() error {
			bundle = filepath.Join(t.TempDir(), "bundle.zip")
			out, err := run(2*time.Minute,
				strings.Fields(strings.Replace(command, "BUNDLE", bundle, 1)+" --host "+db1.store)...)
			if !regexp.MustCompile(pattern).MatchString(fmt.Sprintf("%serror: %v", out, err)) {
				return fmt.Errorf("cairn %s: got %q, %v; want %#q", command, out, err, pattern)
			}
			return nil
		})
	}
	want("0 of 2", "token ls")
	token, err := os.ReadFile(filepath.Join(db1.store, "join-token"))
	mustDo(t, err)
	var others []*proc
	for i, name := range []string{"db2", "db3"} {
		p := newProc(t, name, addrs[i+1], "--name", name, "--join", addrs[0])
		p.env = []string{"CAIRN_TOKEN=" + string(token), "DATABASE_PASSWORD=hunter2-environment"}
		p.start()
		others = append(others, p)
	}
	document := filepath.Join(t.TempDir(), "document")
	mustDo(t, os.WriteFile(document, []byte("password: hunter2-document"), 0o600))
	want("error: <nil>", "config set app --file "+document)
	want(`holds no replica of it yet +db1,db\d,db\d`, "range why r4")
	want(`4 ranges would be unavailable`, "what-if --stop db2,db3")

	want(`(db\d +\S+ +\d+ +-\n){3}`, "debug bundle BUNDLE")
	files := readBundle(t, bundle)
	for name, part := range map[string]string{
		"config.json":    `"has_token": true`,
		"goroutines.txt": "cairn/node",
		"metrics.txt":    "\ncairn_",
		"status.json":    "replicas",
	} {
		if got := files["n2/"+name]; !strings.Contains(got, part) {
			t.Errorf("n2/%s: got %.200q, want %q in it", name, got, part)
		}
	}
	plain := strings.TrimSpace(string(token))
	for name, text := range files {
		for _, secret := range []string{"hunter2", "PRIVATE KEY", plain[:len(plain)/2], plain[len(plain)/2:]} {
			if strings.Contains(text, secret) {
				t.Errorf("%s contains the secret %q", name, secret)
			}
		}
	}

	for _, p := range others {
		p.kill()
	}
	want(`db1 +health +- +db3 is unreachable`, "events --kind health")
	want(`db1 +\S+ +[1-9]\d* +-\n(db\d +\S+ +0 +[^-].*\n){2}`, "debug bundle BUNDLE")
	db1.kill()
	out, err := run(time.Minute, "debug", "replay", bundle, "--since", "1h")
	mustDo(t, err)
	for _, pattern := range []string{
		`db1 +election +r4 +became the leader`,
		`db1 +placement +r\d +decided: add a replica on db`,
		`db1 +health +- +db3 is unreachable`,
		`warning: records of db2 are missing`,
		`the replay matches the recording: [1-9]`,
	} {
		if !regexp.MustCompile(pattern).MatchString(out) {
			t.Errorf("cairn debug replay: want %#q, got:\n%s", pattern, out)
		}
	}
}

// readBundle returns the files of a bundle by name, uncompressed.
func readBundle(t *testing.T, path string) map[string]string {
	bundle, err := zip.OpenReader(path)
	mustDo(t, err)
	defer func() { _ = bundle.Close() }()
	files := map[string]string{}
	for _, f := range bundle.File {
		data, err := fs.ReadFile(bundle, f.Name)
		mustDo(t, err)
		if text, err := gzip.NewReader(strings.NewReader(string(data))); err == nil {
			data, err = io.ReadAll(text)
			mustDo(t, err)
		}
		files[f.Name] = string(data)
	}
	return files
}
