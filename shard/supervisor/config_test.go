package supervisor

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cairndb/cairn/shard/profile"
)

type exampleConfig struct {
	Config  `yaml:",inline"`
	KeyFile string `yaml:"key_file"`
}

func (c *exampleConfig) EnsureDefaults() {
	c.SetDefaults(exampleProgram().Profile)
	c.KeyFile = c.Resolve(c.KeyFile)
}

func exampleProgram() (p program[exampleConfig, *exampleConfig, Agent]) {
	p.Profile = profile.Profile{Name: "x", Title: "X", Port: 7000, HTTPPort: 8010}
	return p
}

func TestConfigGetsDefaultsAndAbsolutePaths(t *testing.T) {
	c, err := parseConfig[exampleConfig]([]byte("{directory: data, listen: 'db1:7000', key_file: key}"), "/etc/x.yaml")
	got, want := fmt.Sprintln(c.Group, c.User, c.HTTP, c.Directory, c.KeyFile), "x x db1:8010 /etc/data /etc/key\n"
	if err != nil || got != want {
		t.Errorf("got %q and error %v, want %q", got, err, want)
	}
}

func TestConfigErrorsNameKeys(t *testing.T) {
	for text, want := range map[string]string{
		"key_file: k\nlisen: x": "line 2: key lisen is unknown",
		"listen: 0.0.0.0:7000":  "such as db1:7000\ndirectory: required, such as /var/lib/cairn-x",
		"http: '8010'":          `http: "8010" is not HOST:PORT`,
	} {
		if _, err := parseConfig[exampleConfig]([]byte(text), "/x.yaml"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got error %v, want %q", text, err, want)
		}
	}
}

func TestUnitFollowsConfig(t *testing.T) {
	file := filepath.Join(t.TempDir(), "x.yaml")
	const text = "{directory: /srv/100% x, listen: 'db1:7000', user: db, virtual_ips: {0: [10.0.0.9]}}"
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	var unit strings.Builder
	root := exampleProgram().newRoot()
	root.SetOut(&unit)
	root.SetArgs([]string{"unit", file})
	if err := root.Execute(); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{
		"\nUser=db\n", ` -o db "/srv/100%% x"` + "\n", " run --socket-group cairn-agent " + file + "\n",
		"\nAmbientCapabilities=CAP_NET_ADMIN\n",
	} {
		if !strings.Contains(unit.String(), want) {
			t.Errorf("got\n%s\nwant it to contain %q", &unit, want)
		}
	}
}
