package conf

import (
	"fmt"
	"strings"
	"testing"
)

func TestParseDocument(t *testing.T) {
	const machine, rule = "gives access to the machine", "rule 1 is not a plain rule"
	for document, want := range map[string]string{
		``: "",
		`{"parameters": {"search_path": "a", "log_temp_files": 0, "jit": false, ` +
			`"shared_preload_libraries": "pg_stat_statements, auto_explain"}}`: "",
		`{"pg_hba": ["host all all 10.0.0.0/8 scram-sha-256", ` +
			`"hostssl a,b +c ::1/128 cert map=x", "local all all reject"]}`: "",

		`{"listen": "s3cret"}`:                                     "listen: unknown key",
		`{"pg_hba": "s3cret"}`:                                     "a list of rules",
		`{"parameters": {"work_mem": ["s3cret"]}}`:                 "needs a string",
		`{"parameters": {"work_mem": "s3cret\nport = 1"}}`:         "on one line",
		`{"parameters": {"Primary_Conninfo": "s3cret"}}`:           "is set by the agent",
		`{"parameters": {"Archive_Command": "s3cret"}}`:            machine,
		`{"parameters": {"archive_library": "s3cret"}}`:            machine,
		`{"parameters": {"dynamic_library_path": "s3cret"}}`:       machine,
		`{"parameters": {"extension_destdir": "s3cret"}}`:          machine,
		`{"parameters": {"plperl.on_init": "s3cret"}}`:             machine,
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
		_, err := ParseDocument([]byte(document))
		if got := fmt.Sprint(err); (err == nil) != (want == "") || !strings.Contains(got, want) ||
			strings.Contains(got, "s3cret") {
			t.Errorf("%s: got error %v, want %q without the value", document, err, want)
		}
	}
}
