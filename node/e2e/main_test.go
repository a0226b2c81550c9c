package e2e

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"testing"

	"github.com/cairndb/cairn/linearizability/virtual"
)

var (
	allReal = flag.Bool("real", false, "run all tests with real processes, instead of most in virtual time")
	seed    = flag.Uint64("seed", 1, "the seed of the tests in virtual time")
)

// needReal lists the tests that cannot run in virtual time, with what they need.
var needReal = map[string]string{
	"TestAlertsHaveRunbooksAndTests":                "the files of this repository",
	"TestBadSettingsLeaveStoreUntouched":            "the permissions of files",
	"TestBatchesBehindHAProxy":                      "HAProxy",
	"TestConfigFiles":                               "a shell",
	"TestForcedRestartOfSupervisedNode":             "a shell",
	"TestFullDisk":                                  "a file system of Linux",
	"TestGuideShowsPythonScript":                    "the files of this repository",
	"TestHistoryFillsAllDisks":                      "a file system of Linux",
	"TestIdleConnectionsLeaveFilesForStoreAndPeers": "the limit of open files",
	"TestLargeReadsInSmallCgroups":                  "cgroups",
	"TestLargeValuesAndSlowDisk":                    "the memory of a process",
	"TestLargeWritesInSmallCgroups":                 "cgroups",
	"TestMixedStoreFormats":                         "a second binary",
	"TestMonitoring":                                "Prometheus",
	"TestNodeOutlivesTheReaderOfItsLog":             "SIGPIPE",
	"TestNodeSurvivesHangup":                        "the signals of Linux",
	"TestNodeWithFullLogPipe":                       "a pipe of Linux",
	"TestNodesStartFromSettingsFiles":               "the permissions of files",
	"TestNodesStartFromVariables":                   "the environment of a process",
	"TestOtherProcessFillsDisks":                    "a file system of Linux",
	"TestOverloadDoesNotSustainItself":              "a shortage of CPU",
	"TestOwnerExamples":                             "Python",
	"TestPythonFollowsRoutesThroughFailover":        "Python",
	"TestPoliciesOfOwnersAreRefused":                "a page of the documentation",
	"TestPoliciesOfSampleDatabaseAreRefused":        "a page of the documentation",
	"TestPoliciesOfSevenMethodsAreObeyedOrRefused":  "a page of the documentation",
	"TestReleasedClusterKeepsWorking":               "the last release",
	"TestReleasedCommandsExist":                     "the last release",
	"TestReleasedClusterIsUpgradedAfterStop":        "the last release",
	"TestReleasedRoutesExist":                       "the last release",
	"TestRestartReadsSettingsAgain":                 "exec",
	"TestSecureCluster":                             "a shell, and etcdctl",
	"TestSmallRequestsInSmallCgroups":               "cgroups",
	"TestUpgradeByRolloutUnderLoad":                 "a second binary",
	"TestUpgradeWithAgentsUnderLoad":                "a second binary",
	"TestUpgradeOfEmbeddedNodesUnderLoad":           "a second binary",
}

var (
	binary string         // the path of cairn
	world  *virtual.World // nil in real time
)

func TestMain(m *testing.M) {
	flag.Parse()
	run := runInRealTime
	if virtual.Available() {
		run = runInVirtualTime
	}
	code, err := run(m)
	if err != nil {
		panic(err)
	}
	os.Exit(code)
}

// runInRealTime builds cairn, and runs the selected tests. By default, those are TestInVirtualTime and needReal.
func runInRealTime(m *testing.M) (code int, err error) {
	if flag.Lookup("test.list").Value.String() != "" {
		return m.Run(), nil
	}
	if selected := flag.Lookup("test.run").Value; selected.String() == "" && !*allReal {
		names := append(slices.Collect(maps.Keys(needReal)), "TestInVirtualTime")
		if err := selected.Set("^(" + strings.Join(names, "|") + ")$"); err != nil {
			return 0, err
		}
	}
	dir, err := os.MkdirTemp("", "cairn-e2e-")
	if err != nil {
		return 0, err
	}
	defer os.RemoveAll(dir)
	binary = filepath.Join(dir, "cairn")
	build := exec.Command("go", "build", "-o", binary, "github.com/cairndb/cairn/cmd/cairn")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		return 0, fmt.Errorf("building the binary: %w\n%s", err, out)
	}
	return m.Run(), nil
}

// runInVirtualTime runs the selected test as the first process of a simulation, which writes its log to descriptor 3.
func runInVirtualTime(m *testing.M) (code int, err error) {
	size := 1 + *scaleNodes/10 + *manyShards/2000
	go virtual.EnforceLimits(int64(size) + int64(sysOutage.Minutes()/10) + int64(endurance.Hours()/2))
	if measuresManyShards() {
		go sampleCPU()
		debug.SetGCPercent(100) // otherwise 100,000 shards exceed the limit of memory
		debug.SetMemoryLimit(11_500 << 20)
	}
	err = virtual.Run(*seed, os.NewFile(3, "log"), func(w *virtual.World) {
		w.Calm()
		world, binary = w, filepath.Join(virtual.BinDir, "cairn")
		code = m.Run()
		for _, stacks := range w.Leaks() {
			fmt.Println("goroutines are left after a graceful stop of", stacks)
			code = 1
		}
	})
	return code, err
}

// TestInVirtualTime runs the other tests of this package on simulated machines, each in a separate process. There, a
// wait costs nothing, and the result depends only on -seed, however busy this machine is.
func TestInVirtualTime(t *testing.T) {
	if *allReal {
		t.Skip("-real is set")
	}
	root, err := filepath.Abs("../..")
	mustDo(t, err)
	dir := t.TempDir()
	tests := filepath.Join(dir, "e2e.test")
	changed := enduranceSources(t, root)
	if measuresManyShards() {
		changed = withoutExpensiveChecks(t, root)
	}
	mustDo(t, virtual.Build(t.Context(), root, dir, changed, "test", "-c", "-vet=off", "-o", tests, "./node/e2e"))
	names, err := exec.Command(os.Args[0], "-test.list", "^Test").Output()
	mustDo(t, err)
	mustDo(t, os.MkdirAll(filepath.Join(root, "out", "e2e"), 0o755))
	for name := range strings.FieldsSeq(string(names)) {
		if name == t.Name() || needReal[name] != "" || (name == "TestEndurance") != (*endurance > 0) {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			log, err := os.Create(filepath.Join(root, "out", "e2e", name+".log"))
			mustDo(t, err)
			defer log.Close()
			args := []string{"-test.v", "-test.run", "^" + name + "$", fmt.Sprint("-seed=", *seed)}
			args = append(args, fmt.Sprint("-nodes=", *scaleNodes), fmt.Sprint("-sys-outage=", *sysOutage))
			args = append(args, fmt.Sprint("-endurance=", *endurance), fmt.Sprint("-shards=", *manyShards))
			cmd := exec.CommandContext(t.Context(), tests, args...)
			cmd.Env, cmd.ExtraFiles = virtual.Environ(), []*os.File{log}
			out, err := cmd.CombinedOutput()
			if err != nil || !strings.Contains(string(out), "--- PASS: "+name) {
				t.Fatalf("seed %d: %v\n%s\nThe log of all processes is %s", *seed, err, out, log.Name())
			}
			t.Logf("%s", out)
			mustDo(t, os.Remove(log.Name()))
		})
	}
}
