package conf

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard/supervisor"
)

const validConfig = "directory: /var/lib/pg\nlisten: db1:5432\npassword_file: password\nbin_dir: /opt/pg\n"

func readConfig(t *testing.T, content string) (Config, error) {
	path := filepath.Join(t.TempDir(), "pg.yaml")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return supervisor.ReadConfig[Config](path)
}

func TestConfigErrorsNameTheKey(t *testing.T) {
	for config, want := range map[string]string{
		validConfig:                  "",
		"":                           "directory: required",
		"followers: 10.1.0.0/16":     "and a password_file",
		validConfig + "lisen: x":     "line 5: key lisen is unknown",
		"listen: 0.0.0.0:5432":       "at which other nodes reach this one",
		"listen: db1:http":           "listen:",
		"unresponsive_after: 10ms":   "less than 1s",
		"adopt: {0: ''}":             "needs a data directory",
		"parameters: {Port: 1}":      "Port is set by the agent",
		"parameters: {include: x}":   "is not a name",
		"parameters: {a: \"1\\n2\"}": "on one line",
	} {
		if _, err := readConfig(t, config); (err == nil) != (want == "") ||
			!strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got error %v, want %q", config, err, want)
		}
	}
}

// FuzzConfig: the parameters of a valid configuration are read back as they were written.
func FuzzConfig(f *testing.F) {
	f.Add(`parameters: {work_mem: 4MB, archive_command: 'cp "%p" ''a b'' \ # x'}`)
	f.Fuzz(func(t *testing.T, rest string) {
		c, err := readConfig(t, validConfig+rest)
		if err != nil {
			return
		}
		for name, value := range c.Parameters {
			if _, found := StripParameters(FormatParameters(map[string]string{name: value}), nil); len(found) != 1 ||
				found[strings.ToLower(name)] != Quote(value) {
				t.Errorf("%s = %q: got %v", name, value, found)
			}
		}
	})
}

func TestRoutingKeysAreValidated(t *testing.T) {
	const rest = "directory: /var/lib/pg\nlisten: 10.0.0.1:5432\npassword_file: password\nbin_dir: bin\n"
	for line, want := range map[string]string{
		"virtual_ips: {0: [10.0.0.100, 'fd00::100']}":     "<nil>",
		"virtual_ips: {0: [10.0.0.100], 1: [10.0.0.100]}": "listed twice",
		"virtual_ips: {0: [10.0.0.1]}":                    "the host of listen",
		"virtual_ips: {0: [224.0.0.1]}":                   "not a unicast address",
		"virtual_ips: {0: [10.0.0.100/24]}":               `"/24"`,
		"on_role_change_timeout: -1s":                     "not positive",
	} {
		_, err := readConfig(t, rest+line)
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", line, err, want)
		}
	}
}

func TestSecretsAreRecognized(t *testing.T) {
	for text, want := range map[string]bool{
		"    repo1-s3-key-secret: abc":                     true,
		`pgbackrest: {"repo2-azure-key": abc}`:             true,
		"[global]\nrepo1-cipher-pass=abc":                  true,
		"#repo1-cipher-pass=...":                           false,
		"repo1-s3-key-type: auto":                          false,
		"AWS_SECRET_ACCESS_KEY='abc' wal-g wal-push %p":    true,
		`AWS_SECRET_ACCESS_KEY="$(cat key)" wal-g`:         false,
		"AWS_WEB_IDENTITY_TOKEN_FILE=/run/token wal-g ...": false,
	} {
		if got := secretOption.MatchString(text) || secretVariable.MatchString(text); got != want {
			t.Errorf("%q: got %t, want %t", text, got, want)
		}
	}
}
