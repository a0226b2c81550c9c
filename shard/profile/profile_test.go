package profile

import (
	"fmt"
	"strings"
	"testing"
)

const smallest = "name: kv\nport: 7000\nhttp_port: 8010\n"

func TestSmallestProfileGetsDefaults(t *testing.T) {
	p, err := Parse([]byte(smallest))
	if err != nil {
		t.Fatal(err)
	}
	connection, err := Values{Leader: "db1:7000"}.Expand(p.Connection)
	got := fmt.Sprintln(p.Title, p.Group, p.User, p.Terms.Leader, p.Terms.Follower, connection, err)
	if want := "kv kv kv primary replica kv://db1:7000 <nil>\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestParseRefusesInvalidProfile(t *testing.T) {
	for text, want := range map[string]string{
		"name: ../sh\nport: 1\nhttp_port: 2":     "not the name of a database",
		"name: kv\nhttp_port: 2":                 "0 is not a port",
		smallest + "command: rm":                 "field command not found",
		smallest + "creates: table":              "creates: unknown value",
		smallest + "reserved_names: (":           "reserved_names",
		smallest + "connection: '{{.Unknown}}'":  "Unknown",
		smallest + "pod: {variables: {A: '{{'}}": "unclosed action",

		smallest + "sharding: {max: 4}": "sharding: want a setting",
		smallest + "sharding: {max: 4, setting: s}\nadvice: '{{if .Shards}}{{.Unknown}}{{end}}'": "Unknown",
	} {
		if _, err := Parse([]byte(text)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got the error %v, want %q", text, err, want)
		}
	}
}

func TestValuesAreEscapedForURLs(t *testing.T) {
	v := Values{App: "shop", Password: "a@b/c", RootsFile: "/my dir/ca&.crt", Primary: "[fd00::2]:5432"}
	got, err := v.Expand("{{.Login}} {{query .RootsFile}} {{host .Primary}} {{port .Primary}}")
	if want := "shop:a%40b%2Fc /my%20dir/ca%26.crt fd00::2 5432"; err != nil || got != want {
		t.Errorf("got %q and the error %v, want %q", got, err, want)
	}
}

func TestParseRepository(t *testing.T) {
	for text, want := range map[string]string{
		"/mnt/a b/":   "/mnt/a b",
		"s3://bucket": "s3://bucket/",
		"s3://b/p?endpoint=s3.test:8333&keys=auto": "s3://b/p?endpoint=s3.test:8333&keys=auto",
		"s3://key:hunter2@b/p":                     "AWS_SECRET_ACCESS_KEY",
		"s3://b/p?secret=hunter2":                  "unknown parameter",
		"backups":                                  "want s3://",
	} {
		r, err := ParseRepository(text)
		got := fmt.Sprint(err)
		if err == nil {
			got = r.String()
		}
		if !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %q, want %q and no key", text, got, want)
		}
	}
}
