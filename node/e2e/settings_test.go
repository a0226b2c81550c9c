package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestNodesStartFromSettingsFiles(t *testing.T) {
	t.Parallel()
	startSecureNodes(t, func(p *proc, join, token string) {
		const text = "store: %s\nname: %s\nadvertise: %s\njoin: [%s]\nbootstrap-expect: 3\ntoken: %s\n"
		file := filepath.Join(t.TempDir(), "node.yaml")
		mustDo(t, os.WriteFile(file, fmt.Appendf(nil, text, p.store, p.name, p.addr, join, token), 0o640))
		p.args = []string{"start", "--settings", file}
	})
}

func TestNodesStartFromVariables(t *testing.T) {
	t.Parallel()
	startSecureNodes(t, func(p *proc, join, token string) {
		p.args = []string{"start"}
		p.env = []string{
			"CAIRN_STORE=" + p.store,
			"CAIRN_NAME=" + p.name,
			"CAIRN_ADVERTISE=" + p.addr,
			"CAIRN_JOIN=" + join,
			"CAIRN_BOOTSTRAP_EXPECT=3",
			"CAIRN_TOKEN=" + token,
			"CAIRN_PORT=tcp://10.0.0.1:7400", // from Kubernetes
			"CAIRN_HOST=elsewhere:1",         // for client commands
		}
	})
}

// startSecureNodes starts three nodes, and checks that they form one secure cluster.
func startSecureNodes(t *testing.T, configure func(p *proc, join, token string)) {
	token, err := run(time.Minute, "token", "create", "--bootstrap")
	mustDo(t, err)
	addrs := freeAddrs(t, 3)
	var procs []*proc
	for i, addr := range addrs {
		p := newProc(t, fmt.Sprint("configured", i+1), addr)
		configure(p, strings.Join(addrs, ","), strings.TrimSpace(token))
		p.start()
		procs = append(procs, p)
	}
	for _, p := range procs {
		eventually(t, time.Minute, func() error {
			out, err := run(time.Minute, "node", "ls", "--host", p.store) // only a secure node has an admin socket
			if err == nil && strings.Count(out, "configured") != 3 {
				err = fmt.Errorf("%s: want three nodes, got:\n%s", p.name, out)
			}
			return err
		})
	}
}

func TestBadSettingsLeaveStoreUntouched(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, c := range []struct{ file, variable, flag, want string }{
		{file: "jion: a:1", want: `node.yaml:2: unknown key "jion": the nearest valid key is "join"`},
		{file: "bootstrap-expect: x", want: `node.yaml:2: key bootstrap-expect: got the string "x", want an integer`},
		{file: "name: db2", want: "node.yaml:2: key name: already set in line 1"},
		{file: "token: hunter2", want: "node.yaml:2: key token: all users can read this secret"},
		{flag: "--token=hunter2", want: "other users can see the command line"},
		{variable: "CAIRN_SECURE=maybe", want: `variable CAIRN_SECURE: got "maybe", want true or false`},
		{variable: "CAIRN_INSECURE=true", flag: "--secure", want: "variable CAIRN_INSECURE and flag --secure: "},
		{variable: "CAIRN_INSECURE=true", file: "secure: true", want: "CAIRN_INSECURE and node.yaml:2: key secure: "},
		{variable: "CAIRN_SETTINGS=missing.yaml", want: "variable CAIRN_SETTINGS: open missing.yaml"},
	} {
		mustDo(t, os.WriteFile("node.yaml", []byte("name: db1\n"+c.file), 0o644))
		mustDo(t, os.Chmod("node.yaml", 0o644)) // whatever the umask is
		p := newProc(t, "db1", freeAddrs(t, 1)[0], strings.Fields(c.flag)...)
		p.env = strings.Fields("CAIRN_SETTINGS=node.yaml " + c.variable)
		p.start()
		code, log := p.wait(time.Minute), p.log.String()
		if code != 2 || !strings.Contains(log, c.want) || strings.Contains(log, "hunter2") {
			t.Errorf("%+v: got exit code %d and %q, want 2 and no secret", c, code, log)
		}
		if _, err := os.Stat(p.store); err == nil {
			t.Errorf("%+v: the store was created", c)
		}
	}
}

func TestRestartReadsSettingsAgain(t *testing.T) {
	t.Parallel()
	for name, flags := range map[string][]string{"exec": nil, "launcher": {"--binaries", t.TempDir()}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			file := filepath.Join(t.TempDir(), "node.yaml")
			write := func(text string) { mustDo(t, os.WriteFile(file, []byte(text), 0o600)) }
			write("name: before\nlocality: zone=ignored")
			c := startCluster(t, 1, append(flags, "--settings", file)...)
			overridden := `ignored="` + file + `:2: key locality" by="flag --locality"`
			if got := strings.Count(c.procs[0].log.String(), overridden); got != 1 {
				t.Errorf("got %d log lines with %s, want 1", got, overridden)
			}

			const restart = "restart --all --force --settle 1ms --bake 3s"
			write("nmae: renamed")
			c.wantOutput("started operation 1", restart)
			c.awaitOutput(`unknown key "nmae"`, "op show 1") // the node still runs

			write("name: renamed")
			c.awaitOutput("started operation 2", restart)
			c.awaitOutput("renamed", "node ls")
		})
	}
}
