package valkey

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestDocumentCannotEscape(t *testing.T) {
	for text, want := range map[string]string{
		`{"parameters": {"LoadModule": "/tmp/x.so"}}`:                    "set by the agent",
		`{"parameters": {"slaveof": "evil 1"}}`:                          "set by the agent",
		`{"parameters": {"dir": "/etc"}}`:                                "set by the agent",
		`{"parameters": {"enable-module-command": true}}`:                "access to the machine",
		`{"parameters": {"tls-dh-params-file": "/etc/shadow"}}`:          "access to the machine",
		`{"parameters": {"save": "1 1\nloadmodule x"}}`:                  "not printable",
		`{"parameters": {"a\nloadmodule": "x"}}`:                         "not the name",
		`{"parameters": {"save": [1, 1]}}`:                               "needs a string",
		`{"users": {"cairn-1-2": {"password": "x"}}}`:                    "belong to the agent",
		`{"users": {"app": {}}}`:                                         "either password",
		`{"users": {"app": {"password": "x", "rules": "(+@all ~*)"}}}`:   "rule 1",
		`{"users": {"app": {"password": "x", "rules": "+@all nopass"}}}`: "rule 2",
		`{"tls": "maybe"}`:                                               "want on",
		`{"pg_hba": []}`:                                                 "unknown key",
	} {
		if _, problems := parseDocument([]byte(text)); !strings.Contains(fmt.Sprint(errorOf(problems)), want) {
			t.Errorf("%s: got %v, want %q", text, errorOf(problems), want)
		}
	}
}

func TestStepsOfTLS(t *testing.T) {
	for _, c := range [][]TLSMode{
		{TLSOff, TLSPrepare, TLSServe, TLSOn},
		{TLSOn, TLSServe, TLSPrepare, TLSOff},
		{TLSServe, TLSOn},
		{TLSOn, TLSOn},
	} {
		if got := c[0].stepsTo(c[len(c)-1]); !slices.Equal(got, c[1:len(c)-1]) {
			t.Errorf("%v: got the steps %v", c, got)
		}
	}
}

// Each parameter and user of an accepted document becomes exactly one line, and each user ends with the denials.
func FuzzDocument(f *testing.F) {
	f.Add(`{"tls": true, "parameters": {"save": "1 \"1", "appendonly": true, "maxmemory": 1e3}}`)
	f.Add(`{"users": {"default": {"no_password": true}, "a": {"password": "x\n", "rules": "~a:* +@read"}}}`)
	f.Fuzz(func(t *testing.T, text string) {
		doc, problems := parseDocument([]byte(text))
		if len(problems) > 0 {
			return
		}
		s := merge(nil, "", doc)
		lines := strings.Count(s.render("secret", nil), "\n") - strings.Count(fixedParameters, "\n")
		if want := len(s.parameters) + len(s.users) + 2; lines != want {
			t.Errorf("got %d lines, want %d", lines, want)
		}
		for name := range doc.Users {
			if !strings.HasSuffix(strings.Join(s.users[name], " "), deniedCommands) {
				t.Errorf("user %s: got the rules %v", name, s.users[name])
			}
		}
	})
}
