package configsync

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httptrace"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/api/metapb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/sysrecords"
	"github.com/cairndb/cairn/shard"
)

// database is a receiver that accepts all settings except those that contain the string refuses.
type database struct {
	refuses string

	mu       sync.Mutex
	settings string
	defers   bool // the latest Config.DeferRestarts
	busy     bool
	calls    int
	verdict  shard.Verification
}

func (db *database) Configure(_ context.Context, c shard.Config) error {
	db.mu.Lock()
	defer db.mu.Unlock()
	db.calls++
	switch {
	case db.busy:
		return shard.ErrBusy
	case db.refuses != "" && strings.Contains(string(c.Settings), db.refuses):
		return fmt.Errorf("cannot use %s", c.Settings)
	}
	db.settings, db.defers = string(c.Settings), c.DeferRestarts
	return nil
}

func (db *database) Verify(context.Context, shard.Config) (shard.Verification, error) {
	db.mu.Lock()
	defer db.mu.Unlock()
	return db.verdict, nil
}

func (db *database) set(f func()) {
	db.mu.Lock()
	defer db.mu.Unlock()
	f()
}

// node is a Delivery with two databases, in a cluster whose document "db" has the given versions.
type node struct {
	*Delivery
	t                 *testing.T
	versions          []string
	firstDB, secondDB *database
	revision          int64
}

func startNode(t *testing.T, dir string, versions ...string) *node {
	n := &node{t: t, versions: versions, firstDB: &database{}, secondDB: &database{refuses: "bad"}}
	secret := func(_, name string) (string, error) {
		value, err := os.ReadFile(filepath.Join(dir, "secrets", name))
		if err != nil {
			return "", fmt.Errorf("cannot read the secret %s: %w", name, err)
		}
		return strings.TrimSpace(string(value)), nil
	}
	n.Delivery = New(Config{Incarnation: 1, StoreDir: dir, Host: n, Sys: n, Logger: slog.New(slog.DiscardHandler),
		Secret: secret, OnApplied: func() {},
		Receivers: []Receiver{
			{Document: "db", Group: "a", Configurable: n.firstDB},
			{Document: "db", Group: "b", Configurable: n.secondDB},
		}})
	n.Start()
	t.Cleanup(n.Stop)
	return n
}

func (*node) OwnRecord() *metapb.NodeRecord         { return &metapb.NodeRecord{Name: "db1"} }
func (*node) IsRecovering() bool                    { return false }
func (*node) Problem() string                       { return "" }
func (*node) SetClusterVersion(base.Version) error  { return nil }
func (*node) HandOverLeaders(context.Context) error { return nil }
func (*node) CheckStop() error                      { return nil }
func (*node) Now() base.Instant                     { return 0 }

func (n *node) Range(_ context.Context, _ base.KeyspaceID, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	for i, text := range n.versions {
		if string(req.Key) == string(sysrecords.DocumentVersionKey("db", uint64(i+1))) {
			value, err := proto.Marshal(&metapb.DocumentVersion{Text: text})
			return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{ModRevision: 1, Value: value}}}, err
		}
	}
	return nil, errors.New("no quorum")
}

// tell gives the node a target, from a rollout unless op is 0, and returns its report.
func (n *node) tell(version, op uint64) *metapb.DocumentStatus {
	n.revision++
	n.OnTargets(&metapb.Targets{
		Revision:  n.revision,
		Documents: []*metapb.DocumentTarget{{Name: "db", Version: version, OpId: op}},
	}, 0)
	synctest.Wait()
	return n.Report().Documents[0]
}

func (n *node) want(a, b string) {
	n.t.Helper()
	n.firstDB.set(func() {
		n.secondDB.set(func() {
			if n.firstDB.settings != a || n.secondDB.settings != b {
				n.t.Errorf("settings: got %s and %s, want %s and %s", n.firstDB.settings, n.secondDB.settings, a, b)
			}
		})
	})
}

func TestRefusedVersionIsNotHalfApplied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "{x: 1, overlays: {group=b: {x: 2}}}", "x: bad")
		n.tell(1, 0)
		if s := n.tell(2, 7); s.Version != 1 || !strings.Contains(s.Refusal, "cannot use") {
			t.Errorf("got %v, want v1 and a refusal", s)
		}
		n.want(`{"x":1}`, `{"x":2}`)
		calls := n.secondDB.calls
		time.Sleep(time.Minute)
		if n.tell(2, 7).Refusal == "" || n.secondDB.calls != calls {
			t.Errorf("got %d more calls, want the refusal to stand", n.secondDB.calls-calls)
		}
		if s := n.tell(1, 0); s.Version != 1 || s.Refusal+s.Pending != "" {
			t.Errorf("after the rollback: got %v, want v1", s)
		}
	})
}

func TestRollbackReachesDatabaseThatWasAhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "x: 1", "x: 2")
		n.tell(1, 0)
		n.secondDB.set(func() { n.secondDB.busy = true })
		if s := n.tell(2, 7); s.Version != 1 || s.Pending == "" || s.Refusal != "" {
			t.Errorf("got %v, want v1 with v2 pending", s)
		}
		n.secondDB.set(func() { n.secondDB.busy = false })
		n.tell(1, 0)
		n.want(`{"x":1}`, `{"x":1}`)
	})
}

// A database in another process keeps its settings while the node restarts.
func TestFirstVersionIsRolledBackAfterRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		first := startNode(t, dir, "x: 1")
		first.tell(1, 7)
		first.Stop()
		n := startNode(t, dir, "x: 1")
		n.firstDB.set(func() { n.firstDB.settings = first.firstDB.settings })
		n.tell(0, 0)
		n.want("{}", "{}")
	})
}

func TestRefusalOfRunningDatabaseConcernsOnlyRollout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "x: 1", "x: 2")
		n.firstDB.set(func() { n.firstDB.verdict.Refusal = "does not start" })
		if s := n.tell(2, 7); s.Refusal != "does not start" {
			t.Errorf("got %v, want the refusal", s)
		}
		if s := n.tell(1, 0); s.Refusal != "" {
			t.Errorf("stable version: got %v, want no refusal", s)
		}
	})
}

func TestDocumentWithoutRolloutChangesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "x: 1")
		n.tell(0, 0)
		n.want("", "")
	})
}

func TestStartWithoutSysUsesLastStableVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		n := startNode(t, dir, "x: 1", "x: 2")
		n.tell(1, 0)
		n.tell(2, 7)
		n.Stop()

		n, began := startNode(t, dir), time.Now()
		<-n.Ready()
		if time.Since(began) != firstTargetsTimeout {
			t.Errorf("ready after %s, want %s", time.Since(began), firstTargetsTimeout)
		}
		n.want(`{"x":1}`, `{"x":1}`)
	})
}

func TestStartWithSysSkipsStoredVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		n := startNode(t, dir, "x: 1")
		n.tell(1, 0)
		n.Stop()
		n = startNode(t, dir, "x: 1", "x: 2")
		n.tell(2, 0)
		if n.firstDB.calls != 1 {
			t.Errorf("got %d calls, want only the one for v2", n.firstDB.calls)
		}
	})
}

func TestStartFallsBackToStoredVersion(t *testing.T) {
	for name, versions := range map[string][]string{"refused": {"x: 1", "x: bad"}, "unreadable": nil} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				n := startNode(t, dir, "x: 1")
				n.tell(1, 0)
				n.Stop()
				n = startNode(t, dir, versions...)
				if s := n.tell(2, 0); s.Refusal+s.Pending == "" {
					t.Errorf("got %v, want the reason why v2 is missing", s)
				}
				n.want(`{"x":1}`, `{"x":1}`)
			})
		})
	}
}

func TestDeletedDocumentIsForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "x: 1")
		n.tell(1, 0)
		n.OnTargets(&metapb.Targets{Revision: 2}, 0)
		n.revision++
		synctest.Wait()
		if len(n.storedNames()) > 0 {
			t.Errorf("got stored documents %v, want none", n.storedNames())
		}
		n.tell(0, 0) // created again
		n.want(`{"x":1}`, `{"x":1}`)
	})
}

func TestReportsHideSecrets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		n := startNode(t, dir, "key: ${secret:k}", "bad: ${secret:k}")
		if s := n.tell(1, 0); !strings.Contains(s.Refusal, "cannot read the secret k") {
			t.Errorf("without the secret: got %v, want a refusal", s)
		}
		if err := errors.Join(os.Mkdir(filepath.Join(dir, "secrets"), 0o700),
			os.WriteFile(filepath.Join(dir, "secrets", "k"), []byte("hun\"ter2\n"), 0o600)); err != nil {
			t.Fatal(err)
		}
		time.Sleep(inspectInterval + time.Second) // a stable version is tried again
		n.want(`{"key":"hun\"ter2"}`, `{"key":"hun\"ter2"}`)

		n.firstDB.set(func() {
			n.firstDB.verdict = shard.Verification{
				Differences: map[string]string{"key": "older password"},
				Problem:     `hun"ter2 is wrong`,
			}
		})
		n.tell(2, 7)
		if report := n.Report().String(); strings.Contains(report, "ter2") ||
			strings.Contains(report, "older") || strings.Count(report, "(secret)") != 3 {
			t.Errorf("got %s, want (secret) in the refusal, the difference and the problem", report)
		}
	})
}

func TestReportHasCommonFeatures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "x: 1")
		n.firstDB.set(func() {
			n.firstDB.verdict = shard.Verification{Features: []string{"f", "g"}}
		})
		n.secondDB.set(func() { n.secondDB.verdict.Features = []string{"g", "h"} })
		if s := n.tell(1, 0); fmt.Sprint(s.Features) != "[g]" {
			t.Errorf("got %v, want the feature g", n.Report())
		}
	})
}

func TestWatchSendsEachAppliedVersion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "{x: 1, overlays: {node=db1: {x: 5}}}", "x: bad")
		got := make(chan string, 10)
		go func() {
			defer close(got)
			_ = n.Watch(t.Context(), "db", "", func(c *clusterpb.WatchConfigResponse) error {
				got <- fmt.Sprintf("v%d %s", c.Version, c.Settings)
				return nil
			})
		}()
		n.tell(0, 0)
		n.tell(1, 6)
		n.tell(2, 7)
		n.tell(1, 0)
		n.Stop()
		var all []string
		for line := range got {
			all = append(all, line)
		}
		if want := `[v0 {} v1 {"x":5}]`; fmt.Sprint(all) != want {
			t.Errorf("got %s, want %s", all, want)
		}
	})
}

func TestChecksTellFailureFromSilence(t *testing.T) {
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/drop" {
			panic(http.ErrAbortHandler)
		} else if r.URL.Path != "/ok" {
			http.Error(w, "private", http.StatusServiceUnavailable)
		}
	}))
	defer web.Close()
	d := New(Config{StoreDir: t.TempDir()})
	defer d.Stop()
	for check, want := range map[string]string{
		web.URL + "/ok":   "true ",
		web.URL + "/ill":  "true 503 Service Unavailable",
		web.URL + "/drop": "false EOF",
		"missing":         "false fork/exec",
		"/bin/true":       "false fork/exec",
	} {
		if got := d.check(check); !strings.HasPrefix(fmt.Sprint(got.Answered, " ", got.Failure), want) {
			t.Errorf("%s: got %v, want %q", check, got, want)
		}
	}
}

func TestCanceledCheckLeavesNoConnection(t *testing.T) {
	closed, returned := make(chan struct{}), make(chan struct{})
	web := httptest.NewUnstartedServer(nil)
	web.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateClosed {
			close(closed)
		}
	}
	web.Start()
	defer web.Close()
	ctx, cancel := context.WithCancel(t.Context())
	trace := &httptrace.ClientTrace{ConnectDone: func(_, _ string, _ error) {
		cancel()
		<-returned
	}}
	if _, err := getURL(httptrace.WithClientTrace(ctx, trace), "", web.URL); err == nil {
		t.Error("the canceled check has succeeded")
	}
	close(returned)
	select {
	case <-closed:
	case <-time.After(20 * time.Second):
		t.Error("the connection is still open")
	}
}

// A checked server chooses its status line, which commands print on an admin's terminal.
func TestReportedTextHasNoControlCharacters(t *testing.T) {
	if got, want := clip("503 \x1b[2Ja\u009b2J\r\nb\a"), "503 [2Ja 2J b"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestFileKeepsModeAndLinkAndReturnsToOriginal(t *testing.T) {
	dir := t.TempDir()
	path, reloads := filepath.Join(dir, "real"), filepath.Join(dir, "reloads")
	f := &File{
		Path:        filepath.Join(dir, "db.json"),
		Reload:      "printf x >>" + reloads,
		statePrefix: filepath.Join(dir, "state"),
	}
	if err := errors.Join(os.WriteFile(path, []byte("by hand"), 0o640),
		os.Chmod(path, 0o640), os.Symlink(path, f.Path)); err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		version, x uint64
		want       string
		reloads    int
	}{
		{1, 1, "{\n  \"x\": 1\n}\n", 1},
		{2, 1, "{\n  \"x\": 1\n}\n", 1},
		{3, 2, "{\n  \"x\": 2\n}\n", 2},
		{0, 0, "by hand", 3},
	} {
		err := f.Configure(t.Context(), shard.Config{
			Version:  step.version,
			Settings: fmt.Appendf(nil, `{"x":%d}`, step.x),
		})
		got, _ := os.ReadFile(path)
		marks, _ := os.ReadFile(reloads)
		if info, _ := os.Stat(path); err != nil || string(got) != step.want ||
			info.Mode() != 0o640 || len(marks) != step.reloads {
			t.Errorf("v%d: got %q with mode %s after %d reloads, error %v; want %q after %d",
				step.version, got, info.Mode(), len(marks), err, step.want, step.reloads)
		}
	}
}

func TestRollbackRemovesFileThatDidNotExist(t *testing.T) {
	dir := t.TempDir()
	f := &File{Path: filepath.Join(dir, "db.yaml"), statePrefix: filepath.Join(dir, "state")}
	for _, version := range []uint64{1, 0} {
		if err := f.Configure(t.Context(), shard.Config{Version: version, Settings: []byte("{}")}); err != nil ||
			exists(f.Path) != (version == 1) {
			t.Errorf("v%d: file exists: %t, error %v", version, exists(f.Path), err)
		}
	}
}

// A rollout of an overlay for other nodes gives this one the new version without a reservation.
func TestStableVersionWithSameSettingsCallsNoReceiver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, t.TempDir(), "x: 1", "{x: 1, overlays: {node=db2: {x: 2}}}")
		n.tell(1, 0)
		if s := n.tell(2, 0); s.Version != 2 || n.firstDB.calls != 1 {
			t.Errorf("got %v after %d calls, want v2 after one", s, n.firstDB.calls)
		}
	})
}

func TestChangedSecretReachesReceiversWithoutRollout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		setSecret := func(value string) {
			if err := writeState(filepath.Join(dir, "secrets", "k"), []byte(value)); err != nil {
				t.Fatal(err)
			}
		}
		setSecret("first")
		n := startNode(t, dir, "key: ${secret:k}")
		n.tell(1, 0)
		apply := func(value, wantError string) {
			t.Helper()
			setSecret(value)
			if err := n.ApplySecrets(t.Context(), "b"); !strings.Contains(fmt.Sprint(err), wantError) {
				t.Errorf("secret %q: got %v, want %s", value, err, wantError)
			}
			synctest.Wait()
		}
		apply("second", "<nil>")
		n.want(`{"key":"second"}`, `{"key":"second"}`)

		n.secondDB.set(func() { n.secondDB.busy = true })
		apply("third", "not in force")
		n.secondDB.set(func() { n.secondDB.busy = false })
		time.Sleep(inspectInterval)
		synctest.Wait()
		n.want(`{"key":"third"}`, `{"key":"third"}`)

		apply("bad", `cannot use {"key":"(secret)"}`)
		n.secondDB.set(func() { n.secondDB.calls = 0 })
		time.Sleep(3 * inspectInterval)
		synctest.Wait()
		if s := n.Report().Documents[0]; !strings.Contains(s.Pending, "not in force") || n.secondDB.calls > 0 {
			t.Errorf("got %v after %d calls, want the refusal, and no further call", s, n.secondDB.calls)
		}
		time.Sleep(secretsRetry)
		synctest.Wait()
		if n.secondDB.calls == 0 {
			t.Error("the refused secret was not tried again")
		}
		apply("third", "<nil>")
		n.want(`{"key":"third"}`, `{"key":"third"}`)
	})
}

func TestChangedSecretDefersRestartsUntilRollout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		setSecret := func(value string) {
			if err := writeState(filepath.Join(dir, "secrets", "k"), []byte(value)); err != nil {
				t.Fatal(err)
			}
		}
		setSecret("first")
		n := startNode(t, dir, "key: ${secret:k}", "key: ${secret:k}\nx: 2", "key: ${secret:k}\nx: 3")
		want := func(when string, deferred bool) {
			t.Helper()
			n.firstDB.set(func() {
				if n.firstDB.defers != deferred {
					t.Errorf("%s: got DeferRestarts = %t, want %t", when, n.firstDB.defers, deferred)
				}
			})
		}
		n.tell(1, 0)
		want("after the start", false)
		setSecret("second")
		n.firstDB.set(func() { n.firstDB.verdict.Differences = map[string]string{"key": "first"} })
		if s := n.tell(1, 0); !strings.Contains(fmt.Sprint(s.Differences), "cairn restart") {
			t.Errorf("got %v, want a difference that names the remedy", s)
		}
		want("after a change of the secret", true)
		n.tell(2, 0)
		want("after a version that all nodes may get at once", true)
		n.tell(3, 7)
		want("in a rollout", false)
	})
}
