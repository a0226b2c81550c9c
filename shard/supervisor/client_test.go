package supervisor

import (
	"fmt"
	"strings"
	"testing"
)

func TestClientGetsAllArgumentsThatAreNotTheAgents(t *testing.T) {
	for line, want := range map[string]string{
		"":                              "{ 0 false []}",
		"-c select":                     "{ 0 false [-c select]}",
		"shop -c select":                "{ 0 false [shop -c select]}",
		"-- -c select":                  "{ 0 false [-c select]}",
		"a.yaml -- get b.yaml":          "{a.yaml 0 false [get b.yaml]}",
		"/srv/agent --shard 2 -f x.sql": "{/srv/agent 2 false [-f x.sql]}",
		"--shard=3 a.yml ping":          "{a.yml 3 false [ping]}",
		"--file=a.yaml":                 "{ 0 false [--file=a.yaml]}",
		"set key --shard":               "{ 0 false [set key --shard]}",
		"-h":                            "{ 0 true []}",
		"-h db2":                        "{ 0 false [-h db2]}",
		"-- --help":                     "{ 0 false [--help]}",
		"--shard":                       `--shard: got "", want the number of a shard`,
		"--shard pg/0":                  `--shard: got "pg/0", want the number of a shard`,
	} {
		call, err := parseClientCall(strings.Fields(line))
		got := fmt.Sprint(call)
		if err != nil {
			got = err.Error()
		}
		if got != want {
			t.Errorf("%q: got %s, want %s", line, got, want)
		}
	}
}
