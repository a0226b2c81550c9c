package start

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestDescribeReportsCause(t *testing.T) {
	for script, want := range map[string]string{
		"exit 7": "cairn-postgres describe /pg.yaml: exit status 7",
		"echo 'cairn-postgres: unknown key' >&2; exit 1": "--agent: unknown key",
	} {
		dir := t.TempDir()
		t.Setenv("PATH", dir)
		if err := os.WriteFile(filepath.Join(dir, "cairn-postgres"), []byte("#!/bin/sh\n"+script), 0o700); err != nil {
			t.Fatal(err)
		}
		p := agentProgram{name: "cairn-postgres", file: "/pg.yaml"}
		if _, err := p.describe(filepath.Join(dir, "cairn")); err == nil || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", script, err, want)
		}
	}
}

func TestVariableNamedAfterAgentIsRefused(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	const script = "#!/bin/sh\necho '{name: kv, port: 7000, http_port: 8010}'"
	if err := os.WriteFile(filepath.Join(dir, "cairn-kv"), []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}
	writeSettings(t, "store: d")
	flags := mustLoad(t, nil).flags
	for variable, want := range map[string]string{"CAIRN_KV=/a": "CAIRN_AGENT=program=cairn-kv,", "CAIRN_X=": "<nil>"} {
		err := checkAgentVariables(t.Context(), flags, []string{variable})
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got the error %v, want %q", variable, err, want)
		}
	}
}

func TestAgentFlagNamesSocketOrProgram(t *testing.T) {
	groups, programs, err := parseAgents([]string{"group=a,socket=/a,endpoint=h:1", "program=cairn-b,file=b.yaml"})
	want := agentProgram{name: "cairn-b", file: "b.yaml"}
	if err != nil || len(groups) != 1 || groups[0].Name != "a" || len(programs) != 1 || programs[0] != want {
		t.Errorf("got %+v, %+v and error %v, want the group a and %+v", groups, programs, err, want)
	}
	for _, flag := range []string{"program=cairn-b", "file=b.yaml", "program=cairn-b,file=b.yaml,group=b"} {
		if _, _, err := parseAgents([]string{flag}); err == nil {
			t.Errorf("--agent %s was accepted", flag)
		}
	}
}
