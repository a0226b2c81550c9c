package setup

import (
	"crypto/x509"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/agents/postgres/pgurl"
	"github.com/cairndb/cairn/cmd/cairn/internal/declaration"
)

func TestEntriesKeepWhatTheOperatorHasWritten(t *testing.T) {
	shipped, err := os.ReadFile("../../../../deploy/node.yaml")
	if err != nil {
		t.Fatal(err)
	}
	m := &Machine{Address: netip.MustParseAddr("fd00::2"), Join: "db1:7400", Postgres: 17}
	for _, before := range []string{"", string(shipped), "name: db2 # mine", "join:\n  - db1:7400\n"} {
		after, err := withEntries(before, m.nodeEntries())
		if err != nil || !strings.HasPrefix(after, before) || strings.Count(after, "[fd00::2]:7400") != 1 {
			t.Errorf("got the error %v and\n%s\nwant the entries after\n%s", err, after, before)
		}
		if again, err := withEntries(after, m.nodeEntries()); err != nil || again != after {
			t.Errorf("the second time: got the error %v and\n%s", err, again)
		}
	}
	_, err = withEntries("join: [other:7400]", m.nodeEntries())
	if !strings.Contains(fmt.Sprint(err), "the key join") {
		t.Errorf("got the error %v, want a refusal of the other value", err)
	}
}

func TestParseRepository(t *testing.T) {
	for text, want := range map[string]string{
		"/mnt/a b/":   "--backup '/mnt/a b'",
		"s3://bucket": "--backup s3://bucket/",
		"s3://b/p?endpoint=s3.test:8333&keys=auto": "--backup 's3://b/p?endpoint=s3.test:8333&keys=auto'",
		"s3://key:hunter2@b/p":                     "AWS_SECRET_ACCESS_KEY",
		"s3://b/p?secret=hunter2":                  "unknown parameter",
		"backups":                                  "want s3://",
	} {
		r, err := pgurl.ParseRepository(text)
		got := fmt.Sprint(err)
		if err == nil {
			got = (&Machine{Backup: r}).JoinCommand()
		}
		if !strings.Contains(got, want) || strings.Contains(got, "hunter2") {
			t.Errorf("%s: got %q, want %q and no key", text, got, want)
		}
	}
}

func TestDeclarationAndConnectionStringWithoutVirtualIP(t *testing.T) {
	m := &Machine{}
	d := Database{Name: "on", Clients: netip.MustParsePrefix("10.0.0.0/8"), Replicas: 2, Witnesses: 1}
	file, err := declaration.Parse("cluster.yaml", m.Declaration(d))
	const objects = `{"databases":{"on":{"owner":"on"}},"roles":{"on":{"password":"${secret:on}"}}}`
	if err != nil || string(file.Groups[0].Objects) != objects || file.Groups[0].Policy["witnesses"] != "1" {
		t.Errorf("got the error %v from\n%s", err, m.Declaration(d))
	}
	const want = "postgresql://on:PW@10.0.0.1:5432,[fd00::2]:5432/on?sslmode=verify-full" +
		"&sslrootcert=/etc/cairn/pg-ca.crt&target_session_attrs=read-write&connect_timeout=5"
	if got := m.ConnectionString("on", "PW", []string{"10.0.0.1:5432", "[fd00::2]:5432"}); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestClockIsComparedWithThatOfMember(t *testing.T) {
	now := time.Now()
	member := greeting{&x509.Certificate{NotBefore: now.Add(-time.Hour), NotAfter: now.Add(24 * time.Hour)}, now}
	for offset, want := range map[time.Duration]string{
		time.Second:    "[] []",
		time.Minute:    "[] [clock: it differs by 1m0s",
		-2 * time.Hour: "[clock: it differs by 2h0m0s",
		25 * time.Hour: "[clock: it differs by 25h0m0s",
	} {
		var r Report
		r.checkClock(member, now.Add(offset))
		if got := fmt.Sprint(r.Problems, r.Warnings); !strings.HasPrefix(got, want) {
			t.Errorf("%s: got the problems and warnings %s, want %s", offset, got, want)
		}
	}
}
