package postgres

import (
	"fmt"
	"log/slog"
	"reflect"
	"strings"
	"testing"
	"time"
)

func TestParseDocument(t *testing.T) {
	const machine, rule = "gives access to the machine", "rule 1 is not a plain rule"
	for document, want := range map[string]string{
		``: "",
		`{"parameters": {"search_path": "a", "log_temp_files": 0, "jit": false, ` +
			`"shared_preload_libraries": "pg_stat_statements, auto_explain"}}`: "",
		`{"pg_hba": ["host all all 10.0.0.0/8 scram-sha-256", ` +
			`"hostssl a,b +c ::1/128 cert map=x", "local all all reject"]}`: "",

		`{"listen": "s3cret"}`:                                     `unknown field "listen"`,
		`{"pg_hba": "s3cret"}`:                                     "a list of rules",
		`{"parameters": {"work_mem": ["s3cret"]}}`:                 "needs a string",
		`{"parameters": {"work_mem": "s3cret\nport = 1"}}`:         "on one line",
		`{"parameters": {"Primary_Conninfo": "s3cret"}}`:           "is set by the agent",
		`{"parameters": {"Archive_Command": "s3cret"}}`:            machine,
		`{"parameters": {"archive_library": "s3cret"}}`:            machine,
		`{"parameters": {"dynamic_library_path": "s3cret"}}`:       machine,
		`{"parameters": {"log_directory": "s3cret"}}`:              machine,
		`{"parameters": {"log_filename": "s3cret"}}`:               machine,
		`{"parameters": {"ssl_ca_file": "s3cret"}}`:                machine,
		`{"parameters": {"session_preload_libraries": "/s3cret"}}`: machine,
		`{"pg_hba": ["host all all all trust"]}`:                   rule,
		`{"pg_hba": ["local all all trust # md5"]}`:                rule,
		`{"pg_hba": ["local all all trust\nlocal all all md5"]}`:   rule,
		`{"pg_hba": ["host all all all ldap ldapserver=s3cret"]}`:  rule,
		`{"pg_hba": ["host all @s3cret all md5"]}`:                 rule,
	} {
		_, err := parseDocument([]byte(document))
		if got := fmt.Sprint(err); (err == nil) != (want == "") || !strings.Contains(got, want) ||
			strings.Contains(got, "s3cret") {
			t.Errorf("%s: got error %v, want %q without the value", document, err, want)
		}
	}
}

func TestNextAgentLayersStoredDocumentOverFile(t *testing.T) {
	document, err := parseDocument(
		[]byte(`{"parameters": {"WORK_MEM": 10000000, "jit": false}, "pg_hba": ["local all all reject"]}`))
	if err != nil {
		t.Fatal(err)
	}
	cfg := Config{
		Directory: t.TempDir(),
		Settings: Settings{
			Parameters: map[string]string{"Work_Mem": "1MB", "lock_timeout": "3s"},
			HBA:        []string{"local all all peer"},
		},
	}
	if err := (&Agent{cfg: &cfg}).writeDocument(document); err != nil {
		t.Fatal(err)
	}
	next := &Agent{cfg: &cfg}
	stored, err := next.readDocument()
	if err != nil {
		t.Fatal(err)
	}
	want := &Settings{
		Parameters: map[string]string{"work_mem": "10000000", "jit": "false", "lock_timeout": "3s"},
		HBA:        []string{"local all all reject", "local all all peer"},
	}
	if got := (layers{file: cfg.Settings, document: stored}).merged(); !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestCopyAfterADropHasTimeToBecomeHealthy(t *testing.T) {
	cfg := Config{Directory: t.TempDir(), Listen: "db1:5432"}
	in, err := newInstance(newMachine(cfg), 0, slog.New(slog.DiscardHandler))
	if err == nil {
		err = manage(in).drop(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	if since := time.Since(in.observed.load().healthyAt); since > unhealthyAfter {
		t.Errorf("a new copy would count as unhealthy for %v already", since)
	}
}
