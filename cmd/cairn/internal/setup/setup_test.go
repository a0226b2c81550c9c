package setup

import (
	"crypto/x509"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/cairndb/cairn/cmd/cairn/internal/installed"
	"github.com/cairndb/cairn/shard/profile"
)

var kv = &installed.Agent{Profile: profile.Profile{Name: "kv", Port: 7000}}

func TestEntriesKeepWhatTheOperatorHasWritten(t *testing.T) {
	shipped, err := os.ReadFile("../../../../deploy/node.yaml")
	if err != nil {
		t.Fatal(err)
	}
	m := &Machine{Address: netip.MustParseAddr("fd00::2"), Join: "db1:7400", Agent: kv}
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

func TestFlagsReachFileAndJoinCommand(t *testing.T) {
	keys, err := ParseKeys([]string{"bin_dir=/opt/a b", "require_tls=true"})
	repository, repositoryErr := profile.ParseRepository("s3://b/p?region=eu&keys=auto")
	m := &Machine{Address: netip.MustParseAddr("10.0.0.1"), Agent: kv, Keys: keys, RestoreFrom: repository}
	file, fileErr := m.agentFile()
	if err := errors.Join(err, repositoryErr, fileErr); err != nil {
		t.Fatal(err)
	}
	const want = `directory: /var/lib/cairn-kv
listen: 10.0.0.1:7000
bin_dir: /opt/a b
require_tls: true
restore_from:
  url: s3://b/p?region=eu&keys=auto
cairn join 10.0.0.1:7400 kv --set 'bin_dir=/opt/a b' --set require_tls=true ` +
		`--restore-from 's3://b/p?region=eu&keys=auto'`
	if got := file + m.JoinCommand(); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
	for _, invalid := range [][]string{{"listen=a:1"}, {"group=g"}, {"peers"}, {"a=1", "a=2"}, {"a=1\nb: 2"}} {
		if _, err := ParseKeys(invalid); err == nil {
			t.Errorf("--set %q was accepted", invalid)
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
