package start

import (
	"bytes"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/cairndb/cairn/cmd/cairn/internal/cli"
)

const shippedSettings = "../../../../deploy/node.yaml"

// writeSettings writes node.yaml into a new working directory.
func writeSettings(t *testing.T, text string) {
	t.Helper()
	t.Chdir(t.TempDir())
	if err := os.WriteFile("node.yaml", []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func envWith(variables map[string]string) cli.Env {
	return cli.Env{Getenv: func(name string) string { return variables[name] }}
}

// cairn runs a command line that starts with "start", and returns its output and exit code.
func cairn(t *testing.T, variables map[string]string, args ...string) (stdout, stderr string, code int) {
	var out, errs bytes.Buffer
	e := envWith(variables)
	e.Out, e.Err = &out, &errs
	e.Args = args
	root := &cobra.Command{Use: "cairn"}
	root.AddCommand(Command(e))
	code = cli.Execute(t.Context(), e, root)
	return out.String(), errs.String(), code
}

func mustLoad(t *testing.T, variables map[string]string, args ...string) *startFlags {
	t.Helper()
	f, err := parseStart(envWith(variables), append(args, "--settings", "node.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func TestFlagsOverrideVariablesAndVariablesOverrideFile(t *testing.T) {
	writeSettings(t, "store: file\nname: file\nattribute: [file]\nadvertise: db1:7500\ninsecure: true\n")
	f := mustLoad(t, map[string]string{
		"CAIRN_STORE":         "variable",
		"CAIRN_NAME":          "",
		"CAIRN_ATTRIBUTE":     "ssd,gpu",
		"CAIRN_INSECURE":      "false",
		"CAIRN_AGENT":         "group=a,socket=a,endpoint=db1:1\ngroup=b,socket=b,endpoint=db1:2\n",
		"CAIRN_DOCUMENT_FILE": "document=app,path=variable",
	}, "--store", "flag", "--document-file", "document=app,path=flag")
	for name, want := range map[string]string{
		"store":         "flag",
		"name":          "file",
		"attribute":     "[ssd,gpu]",
		"insecure":      "false",
		"listen":        ":7500",
		"agent":         `["group=a,socket=a,endpoint=db1:1","group=b,socket=b,endpoint=db1:2"]`,
		"document-file": `["document=app,path=flag"]`,
	} {
		if got := f.flags.Lookup(name).Value.String(); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
}

func TestListsKeepAllElements(t *testing.T) {
	want := []string{"a", "b"}
	for _, text := range []string{
		"san: a, b",
		"san: |\n  a\n  b\n",
		"san:\n- |\n  a,\n  b\n",
		"attribute: &both [a, b]\nsan: *both",
	} {
		writeSettings(t, text)
		if got := mustLoad(t, nil, "--store", "d").security.Hosts; !slices.Equal(got, want) {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
	writeSettings(t, "agent: |\n  group=a,socket=a,endpoint=db1:1\n  group=b,socket=b,endpoint=db1:2\n")
	f := mustLoad(t, map[string]string{"CAIRN_SAN": "a, b\r\n"}, "--store", "d")
	if len(f.agents) != 2 || !slices.Equal(f.security.Hosts, want) {
		t.Errorf("got agents %q and hosts %q, want two agents and %q", f.agents, f.security.Hosts, want)
	}
}

func TestInlinePrivateKeyIsNotPrinted(t *testing.T) {
	writeSettings(t, "store: d\ncert: node.yaml\nkey: |\n  -----BEGIN PRIVATE KEY-----\n  hunter2\n")
	_, stderr, _ := cairn(t, nil, "start", "--settings", "node.yaml")
	if !strings.Contains(stderr, "node.yaml:3: key key: ") || strings.Contains(stderr, "hunter2") {
		t.Errorf("got %q, want an error about line 3 without its value", stderr)
	}
}

func TestPasswordInInvalidURLIsNotPrinted(t *testing.T) {
	for _, url := range []string{"htp://me:hunter2@host", "me:hunter2@host:4318", "http://me:hunter2%@host"} {
		_, stderr, _ := cairn(t, nil, "start", "--store", t.TempDir(), "--otlp-endpoint", url)
		if !strings.Contains(stderr, "invalid OTLP endpoint") || strings.Contains(stderr, "hunter2") {
			t.Errorf("got %q, want an error without the password", stderr)
		}
	}
}

func TestRefusedFirstStartCreatesNothing(t *testing.T) {
	for _, c := range []struct {
		text, want string
		code       int
	}{
		{"join: db2:7400\nadvertise: db1:7400", "key join: needs a join token", exitPermanent},
		{"join: db1:7400\nadvertise: db1:7400", "key join: all addresses in join lead to this node", exitPermanent},
		{"agent: program=cairn-none,file=missing.yaml", "key agent: ", cli.ExitUsage},
	} {
		writeSettings(t, c.text)
		if err := errors.Join(os.Mkdir("empty", 0o700), os.MkdirAll("bin/"+cli.Version, 0o700),
			os.WriteFile("bin/"+cli.Version+"/cairn", nil, 0o700)); err != nil {
			t.Fatal(err)
		}
		for _, store := range []string{"empty", "empty/missing"} {
			_, stderr, code := cairn(t, nil, "start", "--settings", "node.yaml", "--store", store, "--binaries", "bin")
			if code != c.code || !strings.Contains(stderr, "node.yaml:1: "+c.want) {
				t.Errorf("%q: got exit code %d and %q, want %d and %q", c.text, code, stderr, c.code, c.want)
			}
			if created, _ := os.ReadDir("empty"); len(created) > 0 {
				t.Errorf("%q: got %v, want no files", c.text, created)
			}
		}
	}
}

func TestNamedPipeIsRefused(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := exec.Command("mkfifo", "pipe").Run(); err != nil {
		t.Fatal(err)
	}
	if _, err := readSettingsFile("pipe"); err == nil {
		t.Error("got no error, want a refusal")
	}
}

func TestRestartIsRefusedIfEditedFileIsInvalid(t *testing.T) {
	for _, edit := range []string{
		"agent: program=cairn-none,file=missing.yaml",
		"listen: ':74000'\nadvertise: db1:7400",
		"listen-keyspace: app=:74000",
		"pprof: ':74000'",
	} {
		writeSettings(t, "store: d")
		running := mustLoad(t, nil)
		writeSettings(t, "store: d\n"+edit)
		err := running.checkRestart(envWith(map[string]string{"CAIRN_SETTINGS": "node.yaml"}))
		if err == nil || !strings.Contains(err.Error(), "node.yaml:2: key ") {
			t.Errorf("%q: got %v, want an error about line 2", edit, err)
		}
	}
}

func TestOnlyUnknownVariablesAreLogged(t *testing.T) {
	writeSettings(t, "store: d")
	f := mustLoad(t, nil)
	var log strings.Builder
	f.sources.logIgnored(slog.New(slog.NewTextHandler(&log, nil)), f.flags, []string{
		"CAIRN_TOKN=secret", "HOME=/", cli.TokenEnv + "=", cli.HostEnv + "=", cli.CertsEnv + "=",
		launchedEnv + "=", "CAIRN_FLAGS=",
		"CAIRN_PORT=", "CAIRN_PORT_7400_TCP_ADDR=", "CAIRN_SERVICE_HOST=", "CAIRN_NODES_SERVICE_PORT_CAIRN=",
	})
	_, got, _ := strings.Cut(log.String(), "msg=")
	if want := "\"ignoring unknown variable\" variable=CAIRN_TOKN nearest=CAIRN_TOKEN\n"; got != want {
		t.Errorf("got log %q, want %q", got, want)
	}
	f.flags.VisitAll(func(flag *pflag.Flag) {
		if otherVariables.MatchString(VariableName(flag)) {
			t.Errorf("rename --%s: %s already has another meaning", flag.Name, VariableName(flag))
		}
	})
}

func TestInvalidSettingsNameTheirSource(t *testing.T) {
	const at = "node.yaml:1: key "
	for text, want := range map[string]string{
		"log_level: info": `node.yaml:1: unknown key "log_level": the nearest valid key is "log-level"`,

		"settings: other.yaml":                `node.yaml:1: unknown key "settings"`,
		"- name":                              `node.yaml:1: want lines of the form`,
		"name: a\n---\nname: b":               "node.yaml:2: a second YAML document",
		"name: a\n  b: c":                     "node.yaml: yaml: line 2",
		"name:":                               at + "name: got no value",
		"store: [a]":                          at + "store: got a list", // although a flag overrides it
		"cert: true":                          at + "cert: got true, want a string (FILE)",
		"insecure: no":                        at + `insecure: got the string "no", want true or false`,
		"locality: {zone: a}":                 at + "locality: got a mapping",
		"support-duration: 80":                at + "support-duration: got 80, want a duration",
		"listen-keyspace: [a]":                at + `listen-keyspace: got "a", want a list of strings (NAME=HOST:PORT)`,
		"listen-keyspace: a=b":                at + "listen-keyspace: ",
		"name: a b":                           at + "name: ",
		"listen: x":                           at + "listen: ",
		"listen: ':7400'":                     at + "listen: ",
		"advertise: x":                        at + "advertise: ",
		"locality: x":                         at + "locality: ",
		"attribute: a=b":                      at + "attribute: ",
		"join: x":                             at + "join: ",
		"join: db1:7400":                      at + "join: ",
		"bootstrap-expect: 3":                 at + "bootstrap-expect: ",
		"support-duration: 1h":                at + "support-duration: ",
		"token: x":                            at + "token: ",
		"san: a/b":                            at + "san: ",
		"key: missing":                        at + "key: ",
		"cert: node.yaml\nkey: node.yaml":     at + "cert and node.yaml:2: key key: ",
		"client-ca: missing":                  at + "client-ca: ",
		"agent: program=none,file=x":          at + "agent: ",
		"agent: x":                            at + "agent: ",
		"agent: group=a":                      at + "agent: ",
		"document-file: x":                    at + "document-file: ",
		"quota-backend-bytes: 1":              at + "quota-backend-bytes: ",
		"auto-compaction-retention: x":        at + "auto-compaction-retention: ",
		"watch-progress-notify-interval: -1s": at + "watch-progress-notify-interval: ",
		"log-level: x":                        at + "log-level: ",
		"log-format: x":                       at + "log-format: ",
		"otlp-endpoint: x":                    at + "otlp-endpoint: ",
		"pprof: x":                            at + "pprof: ",
	} {
		writeSettings(t, text)
		_, stderr, code := cairn(t, nil, "start", "--settings", "node.yaml", "--store", "store")
		if code != cli.ExitUsage || !strings.Contains(stderr, want) {
			t.Errorf("%q: got exit code %d and %q, want %d and %q", text, code, stderr, cli.ExitUsage, want)
		}
		key, _, _ := strings.Cut(text, ":")
		if strings.Contains(strings.ReplaceAll(stderr, "--", ""), key+": "+key+":") {
			t.Errorf("%q: got %q, want the key only once", text, stderr)
		}
		if _, err := os.Stat("store"); err == nil {
			t.Errorf("%q: the store was created", text)
		}
	}
}

func TestShippedSettingsAreValid(t *testing.T) {
	text, err := os.ReadFile(shippedSettings)
	if err != nil {
		t.Fatal(err)
	}
	writeSettings(t, string(text))
	if got := mustLoad(t, nil, "--store", "d").sources.applied; len(got) != 0 {
		t.Errorf("got settings %v, want none: installing the package must not change a node", got)
	}
	writeSettings(t, regexp.MustCompile(`(?m)^#([a-z]|  -)`).ReplaceAllString(string(text), "$1"))
	if got := mustLoad(t, nil, "--store", "d").join; len(got) != 3 {
		t.Errorf("with all examples enabled: got join %q, want three addresses", got)
	}
}

// FuzzSettingsFile checks that each problem names the file, and that no text sets a flag twice, selects another file,
// or takes the token from a file that all users can read.
func FuzzSettingsFile(f *testing.F) {
	for _, seed := range []string{
		"store: d\njoin:\n  - a:1\ninsecure: true\nbootstrap-expect: 1.5\nsupport-duration: 1s\nlisten-keyspace: [a=b:1]",
		"listen: &a x:1\nadvertise: *a\nsan: &b [*b]\n<<: {token: x}",
		"{token: x, name: a, name: !!binary YQ==, settings: x, ? [a]: b}",
		"---\n...\n---\n",
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		var flags pflag.FlagSet
		new(startFlags).register(&flags)
		keys, problems := (&settingsFile{path: "node.yaml", mode: 0o644, text: text}).decode(&flags)
		sources := &settingSources{byFlag: map[string]string{}}
		for _, problem := range slices.Concat(problems, sources.apply(&flags, keys)) {
			if !strings.HasPrefix(problem.Error(), "node.yaml:") {
				t.Errorf("got %q, want the name of the file first", problem)
			}
		}
		if len(sources.overridden) > 0 || flags.Changed(tokenFlag) || flags.Changed(settingsFlag) {
			t.Errorf("got %+v, want no duplicate, token or settings file", keys)
		}
	})
}

func TestErrorsNameSettingsAsTheyWereGiven(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.WriteFile("node.yaml", []byte("secure: true"), 0o600); err != nil {
		t.Fatal(err)
	}
	variables := map[string]string{"CAIRN_INSECURE": "true"}
	for flag, want := range map[string]string{
		"--secure":             ": CAIRN_INSECURE and --secure exclude each other",
		"--settings=node.yaml": ": CAIRN_INSECURE and secure exclude each other",
	} {
		if _, stderr, _ := cairn(t, variables, "start", "--store", "data", flag); !strings.Contains(stderr, want) {
			t.Errorf("%s: got %q, want %q", flag, stderr, want)
		}
	}
}
