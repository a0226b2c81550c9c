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
	"github.com/cairndb/cairn/internal/provision/declaration"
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
	m := &Machine{Postgres: 17}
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

func TestValkeyMachine(t *testing.T) {
	m := &Machine{Address: netip.MustParseAddr("10.0.0.1"), Valkey: "/opt/valkey/bin"}
	text := m.Declaration(Database{Name: "on", Replicas: 3})
	file, err := declaration.Parse("cluster.yaml", text)
	const settings = "map[agent_password:${secret:cairn-agents} parameters:map[appendonly:yes] tls:on " +
		"users:map[on:map[password:${secret:on}]]]"
	if err != nil || file.Groups[0].Storage != "valkey" || fmt.Sprint(file.Groups[0].Settings) != settings {
		t.Errorf("got the error %v from\n%s", err, text)
	}
	describe := func() string {
		return m.JoinCommand() + "; " + m.ConnectionString("on", "PW", []string{"10.0.0.1:6379", "[fd00::2]:6379"})
	}
	const join = "cairn join 10.0.0.1:7400 --valkey /opt/valkey/bin"
	if got, want := describe(), join+"; rediss-sentinel://on:PW@10.0.0.1:26379,[fd00::2]:26379#valkey"; got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	m.VirtualIP = netip.MustParseAddr("10.0.0.9")
	if got, want := describe(), join+" --virtual-ip 10.0.0.9; rediss://on:PW@10.0.0.9:6379"; got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestValkeyVersion(t *testing.T) {
	for banner, want := range map[string]string{
		"Valkey server v=9.1.0 sha=00000000:1 malloc=libc": "<nil>",
		"Valkey server v=10.0.0-rc1 sha=00000000:1":        "<nil>",
		"Valkey server v=8.1.1 sha=00000000:1":             "this machine has 8.1.1",
		"Redis server v=9.0.0 sha=00000000:1":              "valkey-server reports no version of Valkey",
	} {
		if got := fmt.Sprint(checkValkeyVersion(banner)); got != want {
			t.Errorf("%s: got %s, want %s", banner, got, want)
		}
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
