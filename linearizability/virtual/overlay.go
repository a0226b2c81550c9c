package virtual

import (
	"context"
	"embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cairndb/cairn/linearizability/instrument"
	"github.com/cairndb/cairn/linearizability/mutants"
)

// supportedGo is the release of Go for which the overlay was reviewed. The overlay is the set of changed source files
// that Build passes to go build -overlay. docs/contributing/virtual-clusters.md lists the steps of a review.
const supportedGo = "go1.26"

//go:embed overlay
var overlayFiles embed.FS

// addedToGo maps the files that the overlay adds to the standard library to their templates.
var addedToGo = map[string]string{
	"runtime/sim.go":         "runtime",
	"runtime/metrics/sim.go": "metrics",
	"internal/abi/sim.go":    "abi",
	"internal/poll/sim.go":   "poll",
	"syscall/sim.go":         "syscall",
}

// insertion adds a line to a file of the standard library. The text anchor must occur exactly once in the file. The new
// line follows the line on which the anchor ends.
type insertion struct{ file, anchor, line string }

// Fragments that several insertions use. The bubble is the group of goroutines that run in virtual time, as in package
// testing/synctest.
const (
	inBubble    = "if getg().bubble != nil "
	inProcess   = "if syscall.Simulated() "
	inRuntime   = "if runtime.SimCurrent() != nil "
	garbageFile = "runtime/debug/garbage.go"
	pollFile    = "internal/poll/fd_poll_runtime.go"
	intercept3  = "if Simulated() { return simCall(trap, a1, a2, a3, 0, 0, 0) }"
	intercept6  = "if Simulated() { return simCall(trap, a1, a2, a3, a4, a5, a6) }"
	needRuntime = `import "runtime"`
)

var insertions = []insertion{
	// Randomness: hash keys, the order of maps, math/rand, crypto/rand, select, and simultaneous timers.
	{"runtime/rand.go", "seed := &globalRand.seed", "simInit()"},
	{"runtime/rand.go", "func rand() uint64 {", inBubble + "{ return simNext(&sim.user) }"},
	{"runtime/rand.go", "func rand() uint64 {", "if getg().goid == 1 { return simNext(&sim.initial) }"},
	{"crypto/internal/sysrand/rand.go", "package sysrand\n", needRuntime},
	{"crypto/internal/sysrand/rand.go", "func Read(b []byte) {", "if runtime.SimRead(b) { return }"},
	{"runtime/select.go", "j := cheaprandn(", inBubble + "{ j = simN(uint32(norder + 1)) }"},
	{"runtime/time.go", "t.rand = cheaprand()", "t.rand = simTimerOrder(t)"},
	{"runtime/time.go", "t.timer.init(nil, nil)", inBubble + "{ t.simOrder = simNext(&sim.order) }"},
	{"runtime/synctest.go", "func synctest_associate(", "if true { return bubbleAssocUnbubbled }"},

	// The garbage collector must have no effect that a program can see.
	{"sync/pool.go", "func poolCleanup() {", "if true { return }"},
	{"runtime/mgc.go", "func GC() {", inBubble + "{ return }"},
	{"runtime/mfinal.go", "func SetFinalizer(", inBubble + "{ return }"},
	{"runtime/mcleanup.go", "func AddCleanup[", inBubble + "{ return Cleanup{} }"},
	{"runtime/mheap.go", "func internal_weak_runtime_registerWeakPointer(", "sim.pinned = &simPin{p, sim.pinned}"},
	{garbageFile, "func SetGCPercent(", inRuntime + "{ return 100 }"},
	{garbageFile, "func SetMemoryLimit(", inRuntime + "{ return 1<<63 - 1 }"},
	{garbageFile, "func FreeOSMemory(", inRuntime + "{ return }"},
	{garbageFile, "func ReadGCStats(", inRuntime + "{ return }"},
	{"runtime/metrics/sample.go", "package metrics\n", needRuntime},
	{"runtime/metrics/sample.go", "func Read(", inRuntime + "{ defer simClear(m) }"},
	{"runtime/debug.go", "func NumGoroutine(", "if p := getg().sim; p != nil { return SimGoroutines(p) }"},
	{"runtime/mprof.go", "func ThreadCreateProfile(", inBubble + "{ return 1, false }"},

	// The run queue of the bubble, and the points at which goroutines switch.
	{"runtime/proc.go", "func runqput(", "if simPut(gp) { return }"},
	{"runtime/proc.go", "func globrunqput(", "if simPut(gp) { return }"},
	{"runtime/proc.go", "asmcgocall(*cgo_yield, nil)\n\t}\n\n\t// local runq",
		"if runqempty(pp) && sched.runq.empty() { if gp := simPick(); gp != nil { return gp, false, false } }"},
	{"runtime/proc.go", "func Gosched() {", inBubble + "{ sim.current = 0 }"},
	{"runtime/synctest.go", "\t\t\tisRunning = false\n\t\t}\n\t}", "simTrack(gp, newval, isRunning)"},
	{"runtime/sema.go", "func internal_sync_nanotime(", inBubble + "{ return getg().bubble.now }"},
	{"runtime/sema.go", "func poll_runtime_Semacquire(",
		inBubble + "{ semacquire1(addr, false, semaBlockProfile, 0, waitReasonSyncMutexLock); return }"},
	{"runtime/select.go", "func selectgo(", "simYield()"},
	{"runtime/chan.go", "func chansend1(", "simYield()"},
	{"sync/mutex.go", "package sync\n", needRuntime},
	{"sync/mutex.go", "func (m *Mutex) Lock() {", "runtime.SimLock()"},
	{"sync/mutex.go", "func (m *Mutex) Unlock() {", "runtime.SimUnlock()"},
	{"sync/rwmutex.go", "package sync\n", needRuntime},
	{"sync/rwmutex.go", "func (rw *RWMutex) RLock() {", "runtime.SimLock()"},
	{"sync/rwmutex.go", "func (rw *RWMutex) RUnlock() {", "runtime.SimUnlock()"},

	// Each machine has its own wall clock.
	{"runtime/time.go", "func time_runtimeNow(", "if getg().sim != nil && getg().bubble != nil { return simNow() }"},
	{"time/time.go", "\tmono -= startNano", "if runtimeIsBubbled() { mono += startNano }"},

	// A goroutine belongs to the process of its creator, or of the creator of its timer.
	{"runtime/runtime2.go", "bubble  *synctestBubble", "sim *SimProcess; simLocks int; simMark string"},
	{"runtime/proc.go", "newg.bubble = callergp.bubble", "if newg.bubble != nil { newg.sim = callergp.sim }"},
	{"runtime/proc.go", "newg.bubble = callergp.bubble", "newg.simMark = callergp.simMark"},
	{"runtime/proc.go", "gp.bubble = nil", `gp.sim, gp.simLocks, gp.simMark = nil, 0, ""`},
	{"runtime/time.go", "type timer struct {", "sim *SimProcess; simOrder uint64"},
	{"runtime/time.go", "t.timer.init(nil, nil)", "t.sim = getg().sim"},
	{"runtime/time.go", "bubble.changegstatus(gp, _Gdead, _Grunning)", "gp.sim = t.sim"},
	{"runtime/traceback.go", `print(", synctest bubble ", bubble.id)`,
		`if gp.sim != nil { print(", process ", gp.sim.ID) }`},

	// The kernel, and other state of a process.
	{"syscall/syscall_linux.go", "func RawSyscall(", intercept3},
	{"syscall/syscall_linux.go", "func Syscall(", intercept3},
	{"syscall/syscall_linux.go", "func Syscall6(", intercept6},
	{"syscall/syscall_linux.go", "func Getrlimit(", "if Simulated() { *rlim = Rlimit{1 << 16, 1 << 16}; return nil }"},
	{"syscall/exec_unix.go", "func forkExec(", "if Simulated() { return Sim.Spawn(argv0, argv, attr) }"},
	{"syscall/exec_unix.go", "func Exec(", "if Simulated() { return Sim.Exec(argv0, argv, envv) }"},
	{"syscall/env_unix.go", "func Getenv(", "if Simulated() { return simGetenv(key) }"},
	{"syscall/env_unix.go", "func Environ(", "if Simulated() { return append([]string(nil), Sim.Environ()...) }"},
	{"os/proc.go", "func Exit(", inProcess + "{ syscall.Sim.Exit(code) }"},
	{"os/signal/signal.go", "package signal\n", `import "syscall"`},
	{"os/signal/signal.go", "func Notify(", inProcess + "{ syscall.Sim.Notify(c, sig); return }"},
	{"os/signal/signal.go", "func Stop(", inProcess + "{ syscall.Sim.Notify(c, nil); return }"},
	{"log/slog/logger.go", "package slog\n", `import "syscall"`},
	{"log/slog/logger.go", "func SetDefault(", inProcess + "{ *syscall.Sim.Logger() = l; return }"},
	{"runtime/debug.go", "func GOMAXPROCS(", "if p := getg().sim; p != nil { return p.CPUs }"},
	{"runtime/debug.go", "func NumCPU(", "if p := getg().sim; p != nil { return p.CPUs }"},

	// The poller, which waits for sockets and pipes.
	{pollFile, "type pollDesc struct {", "simulated bool"},
	{pollFile, "func (pd *pollDesc) init(", inProcess + "{ return pd.simInit(fd) }"},
	{pollFile, "func (pd *pollDesc) close(", "if pd.simulated { *pd = pollDesc{} }"},
	{pollFile, "func (pd *pollDesc) evict(", "if pd.simulated { pd.simPoll('e', 0, 0, false); return }"},
	{pollFile, "func (pd *pollDesc) prepare(", "if pd.simulated { return pd.simPoll('p', mode, 0, isFile) }"},
	{pollFile, "func (pd *pollDesc) wait(", "if pd.simulated { return pd.simPoll('w', mode, 0, isFile) }"},
	{pollFile, "defer fd.decref()", "if fd.pd.simulated { return fd.pd.simPoll('d', mode, d, false) }"},
}

// substitution replaces all occurrences of a text in the files that match a pattern. The text must occur at least once.
type substitution struct{ pattern, old, replacement string }

var substitutions = []substitution{
	{"internal/runtime/maps/*.go", "typ.Hasher(", "typ.SimHasher("},
	{"internal/sync/hashtriemap.go", "mapType.Hasher", "mapType.SimHasher"},
	{"os/exec.go", "{ return syscall.Getpid() }",
		"{ if p := runtime.SimCurrent(); p != nil { return p.ID }; return syscall.Getpid() }"},
	{"log/slog/logger.go", "{ return defaultLogger.Load() }",
		"{ " + inProcess + "{ if l, ok := (*syscall.Sim.Logger()).(*Logger); ok { return l } }; " +
			"return defaultLogger.Load() }"},
}

// programDirs are the commands that run as simulated processes. The overlay turns each into a package with a function
// Main.
var programDirs = []string{"cmd/cairn", "examples/shardkv/cmd/shardkv", "linearizability/cmd/probe"}

// ExpensiveFile defines assert.Expensive, which Build turns on unless the file is planted. The path is relative to the
// root of the module.
const ExpensiveFile = "internal/assert/expensive_off.go"

// sources contains the text of changed files, by absolute path.
type sources map[string]string

// Build builds a program that can call Run. args are those of the Go command, such as "build", "-o", "x", "./cmd/x".
// root is the directory of the module, and dir gets the files of the overlay. planted contains the text of files that
// differ from those in root, by absolute path; it may be nil. The product is rewritten by package instrument. Build
// fails unless the installed release of Go is supportedGo.
func Build(ctx context.Context, root, dir string, planted map[string]string, args ...string) error {
	goCommand := func(args ...string) (string, error) {
		var stderr strings.Builder
		cmd := exec.CommandContext(ctx, "go", args...)
		cmd.Dir, cmd.Env, cmd.Stderr = root, append(os.Environ(), "CGO_ENABLED=0"), &stderr
		out, err := cmd.Output()
		if err != nil {
			return "", fmt.Errorf("go %s, for virtual time: %w\n%s", args[0], err, &stderr)
		}
		return strings.TrimSpace(string(out)), nil
	}
	out, err := goCommand("env", "GOVERSION", "GOROOT")
	if err != nil {
		return err
	}
	version, goroot, _ := strings.Cut(out, "\n")
	program, err := instrument.Rewrite(root, planted)
	if err != nil {
		return err
	}
	files := sources(program.Sources)
	err = errors.Join(files.patchGo(version, filepath.Join(goroot, "src")), files.patchPrograms(root, planted))
	if err != nil {
		return err
	}
	overlay, err := mutants.WriteOverlay(filepath.Join(dir, "overlay"), files)
	if err == nil {
		args = slices.Insert(args, 1, "-trimpath", "-buildvcs=false", "-ldflags=-w", "-overlay", overlay)
		_, err = goCommand(args...)
	}
	return err
}

// patchGo changes the standard library in src.
func (s sources) patchGo(version, src string) error {
	const advice = "install " + supportedGo +
		", or review the overlay as described in docs/contributing/virtual-clusters.md"
	if version != supportedGo && !strings.HasPrefix(version, supportedGo+".") {
		return fmt.Errorf("virtual time does not support %s: %s", version, advice)
	}
	var errs []error
	for name, template := range addedToGo {
		s[filepath.Join(src, name)] = templateText(template)
	}
	for _, e := range insertions {
		errs = append(errs, s.insert(filepath.Join(src, e.file), e.anchor, e.line))
	}
	for _, e := range substitutions {
		errs = append(errs, s.substitute(filepath.Join(src, e.pattern), e.old, e.replacement))
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("the sources of %s have changed: %s:\n%w", version, advice, err)
	}
	return nil
}

// patchPrograms makes the commands importable, gives each process its own arguments, and turns all assertions on.
// A planted ExpensiveFile stays as it is.
func (s sources) patchPrograms(root string, planted map[string]string) error {
	s[filepath.Join(root, "linearizability", "virtual", "patched.go")] = templateText("virtual")
	var errs []error
	for _, dir := range programDirs {
		files, clause := filepath.Join(root, dir, "*.go"), "package "+filepath.Base(dir)+"\n"
		errs = append(errs, s.substitute(files, "package main\n", clause),
			s.substitute(files, "os.Args", "processArgs(os.Args)"))
		s[filepath.Join(root, dir, "simulated.go")] = clause + `import "syscall"
func Main() { main() }
func processArgs([]string) []string { return syscall.Sim.Args() }
`
	}
	// The files of cairn start that use os.Args already import syscall.
	start := filepath.Join(root, "cmd", "cairn", "internal", "start", "*.go")
	errs = append(errs, s.substitute(start, "os.Args", "syscall.Sim.Args()"))
	// The build tag would also turn on the checks of Pebble, which depend on the garbage collector.
	if expensive := filepath.Join(root, ExpensiveFile); planted[expensive] == "" {
		errs = append(errs, s.substitute(expensive, "Expensive = false", "Expensive = true"))
	}
	return errors.Join(errs...)
}

func templateText(name string) string {
	text, err := overlayFiles.ReadFile("overlay/" + name + ".go.txt")
	if err != nil {
		panic(err) // the files are embedded
	}
	return string(text)
}

func (s sources) read(path string) (string, error) {
	if text, changed := s[path]; changed {
		return text, nil
	}
	raw, err := os.ReadFile(path)
	return string(raw), err
}

func (s sources) insert(path, anchor, line string) error {
	text, err := s.read(path)
	if err != nil {
		return err
	}
	if n := strings.Count(text, anchor); n != 1 {
		return fmt.Errorf("%s contains %q %d times, want once", path, anchor, n)
	}
	end := strings.Index(text, anchor) + len(anchor) - 1
	end += strings.IndexByte(text[end:], '\n') + 1
	s[path] = text[:end] + line + "\n" + text[end:]
	return nil
}

func (s sources) substitute(pattern, old, replacement string) error {
	paths, err := filepath.Glob(pattern)
	if err != nil {
		return err
	}
	found := false
	for _, path := range paths {
		text, err := s.read(path)
		if err != nil {
			return err
		}
		if strings.Contains(text, old) {
			s[path], found = strings.ReplaceAll(text, old, replacement), true
		}
	}
	if !found {
		return fmt.Errorf("%s does not contain %q", pattern, old)
	}
	return nil
}
