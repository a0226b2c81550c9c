package backup

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

func TestValidateNamesTheMistake(t *testing.T) {
	for text, want := range map[string]string{
		`{pgbackrest: {repo1-path: /r, repo1-retention-full: 2}}`:    "<nil>",
		`{pgbackrest: {config: /etc/pgbackrest.conf, stanza: main}}`: "<nil>",
		`{commands: {archive: a %p, fetch: f %p}}`:                   "<nil>",
		`{}`:                             "one of pgbackrest, barman and commands",
		`{wal-g: {}}`:                    "key wal-g is unknown",
		`{pgbackrest: {repo1-path: r}}`:  "absolute path",
		`{pgbackrest: {process-max: 2}}`: "repo1-path is required",
		`{pgbackrest: {repo1-path: /r, pg1-path: /d}}`:      "set by the agent",
		`{pgbackrest: {config: /c, repo1-path: /r}}`:        "move repo1-path to /c",
		`{commands: {archive: a %p}}`:                       "archive and fetch",
		`{commands: {archive: a %p, fetch: f %p, list: l}}`: "all of backup, list and restore",

		`{barman: {url: "s3://b/p", retention: REDUNDANCY 2}}`: "<nil>",
		`{barman: {url: "s3://b/p", retention: REDUNDANCY 0}}`: "retention must",
		`{barman: {url: "s3://key:secret@b/p"}}`:               "url must",
		`{barman: {url: "s3://b", access_key_id: k}}`:          "set both",
		`{barman: {url: "s3://b", ca_file: "/${secret:a}"}}`:   "only the two keys",
		`{barman: {url: "s3://b"}, commands: {}}`:              "one of",
	} {
		var c Config
		if err := errors.Join(yaml.Unmarshal([]byte(text), &c),
			c.Validate()); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", text, err, want)
		}
	}
}

func TestErrorIsNotTheEndOfTheArchive(t *testing.T) {
	for code, want := range map[int]int{1: 1, 74: 1, 2: 255, 103: 255} {
		tool := commandTool{commands: Commands{Fetch: fmt.Sprint("exit ", code)}, server: Server{Group: "it's"}}
		if got := exitCode(exec.Command("sh", "-c", tool.RestoreCommand()).Run()); got != want {
			t.Errorf("exit code %d: restore_command exits with %d, want %d", code, got, want)
		}
		err := tool.Fetch(t.Context(), "name", filepath.Join(t.TempDir(), "name"))
		if got := errors.Is(err, ErrNotFound); got != (want == 1) {
			t.Errorf("exit code %d: got %v, want ErrNotFound: %t", code, err, !got)
		}
	}
}

func TestListCommandMustDescribeEachBackup(t *testing.T) {
	const times = `"started": "2026-01-01T00:00:00Z", "finished": "2026-01-01T00:01:00Z"`
	list := func(output string) (Info, error) {
		return commandTool{commands: Commands{List: ShellWords("echo", output)}}.Info(t.Context())
	}
	info, err := list(`{"name": "a", "timeline": 1, "start_lsn": 40, "stop_lsn": "1/A", "system_id": "7", ` +
		times + `}`)
	if err != nil || info.SystemID != 7 || info.Backups[0].StartLSN != 40 || info.Backups[0].StopLSN != 1<<32+10 {
		t.Errorf("got %+v and the error %v", info, err)
	}
	for _, output := range []string{"no backups", `{"name": "a", ` + times + `}`} {
		if info, err := list(output); err == nil {
			t.Errorf("%s: got %+v, want an error", output, info)
		}
	}
}

func TestRestoreCommandCannotOverwriteTablespaces(t *testing.T) {
	data := t.TempDir()
	if err := os.MkdirAll(filepath.Join(data, "pg_tblspc", "16384"), 0o700); err != nil {
		t.Fatal(err)
	}
	tool := commandTool{commands: Commands{Restore: "touch $PGDATA/backup_label"}, server: Server{DataDir: data}}
	err := tool.Restore(t.Context(), "a", t.TempDir(), nil /* tablespaces */, nil /* runner */)
	if !strings.Contains(fmt.Sprint(err), "tablespaces") {
		t.Errorf("got %v, want a refusal", err)
	}
}

// The replay of a restore deletes and overwrites files in pg_wal.
func TestRestoredDataDoesNotShareWAL(t *testing.T) {
	live, restored := t.TempDir(), t.TempDir()
	tool := commandTool{commands: Commands{Restore: "touch $PGDATA/backup_label; ln -s " + live + " $PGDATA/pg_wal"}}
	err := tool.Restore(t.Context(), "a", restored, nil /* tablespaces */, nil /* runner */)
	if !strings.Contains(fmt.Sprint(err), "symbolic link") {
		t.Errorf("got %v, want a refusal", err)
	}
}

// The messages are those of pgBackRest 2.55.
func TestEarlyMessagesAreNotOutput(t *testing.T) {
	const warning = "P00   WARN: configuration file contains invalid option 'foo'"
	var stderr bytes.Buffer
	out, err := Runner(nil).run(t.Context(), &stderr, "info", "/", "printf", `%s\n`, warning, warning, "[]")
	if err != nil || string(out) != "[]\n" || strings.Count(stderr.String(), warning) != 2 {
		t.Errorf("got the output %q, the messages %q and %v, want the warnings among the messages", out, &stderr, err)
	}
	const failure = "P00  ERROR: [037]: backup command requires option: pg1-path"
	_, err = run(t.Context(), "backup", "/", "sh", "-c", `echo "$0"; exit 37`, failure)
	if !strings.Contains(fmt.Sprint(err), "requires option") {
		t.Errorf("got %v, want the tool's message", err)
	}
}

func TestBrokenBarmanIsNotTheEndOfTheArchive(t *testing.T) {
	if _, err := exec.LookPath("barman-cloud-wal-restore"); err != nil {
		t.Skip("SKIPPED: run apt-get install barman-cli-cloud")
	}
	dir := t.TempDir()
	t.Setenv("PYTHONHOME", dir) // Python exits with 1, as Barman does for a missing file
	c := Config{Barman: &Barman{URL: "s3://b", EndpointURL: "http://127.0.0.1:1"}}
	if err := c.Install(dir, nil); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Open(dir, Server{}).History(t.Context(), 2); !strings.Contains(fmt.Sprint(err), "Python") {
		t.Errorf("got %v, want the error of Python", err)
	}
}

func TestBarmanGetsNoPartialSegment(t *testing.T) {
	dir := t.TempDir() // it lacks the file of Install, so each attempt to run Barman fails
	tool := (&Barman{}).open(dir, Server{})
	for suffix, wantAttempt := range map[string]bool{"": true, ".partial": false} {
		err := tool.Push(t.Context(), filepath.Join(dir, "000000010000000000000001"+suffix))
		if (err != nil) != wantAttempt {
			t.Errorf("suffix %q: got %v, want a failed attempt: %t", suffix, err, wantAttempt)
		}
	}
}

// pgBackRest prints the whole response of the object store, and the agent shows its errors to viewers.
func TestSummaryOmitsCredentialsThatS3Quotes(t *testing.T) {
	got := Summarize("<Error><Code>SignatureDoesNotMatch</Code><AWSAccessKeyId>hunter2</AWSAccessKeyId>" +
		"<CanonicalRequest>GET\nx-amz-security-token:hunter2</CanonicalRequest><Token-0>hunter2</Token-0></Error>")
	if strings.Contains(got, "hunter2") || !strings.Contains(got, "SignatureDoesNotMatch") {
		t.Errorf("got %q, want the code and no credentials", got)
	}
}
