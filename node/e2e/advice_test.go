package e2e

import (
	"regexp"
	"slices"
	"strings"
	"time"
)

// advice has the next steps that cairn status has printed. A test can run only commands that it finds in them, and
// must run all of those.
type advice struct {
	cluster  *cluster
	problems []problem
	followed map[string]bool // by kind
	ran      map[string]bool // by command
}

var (
	printedCommand = regexp.MustCompile(`\bcairn [a-z][^,;)]*`)
	// commandEnd matches where the sentence around a command continues.
	commandEnd = regexp.MustCompile(` (shows|marks|lists) .*`)
	// onlyReads matches the commands with which an operator finds out more.
	onlyReads = regexp.MustCompile(` (why|ls|show|status|events|matrix|debug check|--help)( |$)`)
)

func newAdvice(c *cluster, problems []problem) *advice {
	return &advice{cluster: c, problems: problems, followed: map[string]bool{}, ran: map[string]bool{}}
}

// texts returns the next steps of the problems of one kind, and fails the test if there is none.
func (a *advice) texts(kind string) (all []string) {
	for _, p := range a.problems {
		if p.Kind == kind {
			all = append(all, p.Next)
		}
	}
	if len(all) == 0 {
		a.cluster.t.Fatalf("got the problems %q, want one of the kind %s", a.problems, kind)
	}
	return all
}

func (a *advice) commands(kind string) (all []string) {
	for _, text := range a.texts(kind) {
		for sentence := range strings.SplitSeq(text, ". ") {
			for _, match := range printedCommand.FindAllString(sentence, -1) {
				all = append(all, commandEnd.ReplaceAllString(match, ""))
			}
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(all)))
}

// says requires that the advice names an action that is no command. The caller then takes that action.
func (a *advice) says(kind, action string) {
	a.cluster.t.Helper()
	a.followed[kind] = true
	if texts := a.texts(kind); !strings.Contains(strings.Join(texts, "\n"), action) {
		a.cluster.t.Fatalf("%s: got the advice %q, want %q in it", kind, texts, action)
	}
}

// run runs the printed commands that have a prefix. values has pairs of a placeholder and its value.
func (a *advice) run(kind, prefix string, values ...string) {
	a.cluster.t.Helper()
	a.says(kind, prefix)
	for _, command := range a.commands(kind) {
		if strings.HasPrefix(command, prefix) {
			a.ran[command] = true
			a.execute(strings.NewReplacer(values...).Replace(command))
		}
	}
}

func (a *advice) execute(command string) {
	a.cluster.t.Helper()
	const foundProblem = 3 // the exit code of a command that has looked, and found the fault
	args := strings.Fields(command)[1:]
	if slices.Contains(args, "--help") { // such a command may have no --host
		_, err := run(time.Minute, args...)
		mustDo(a.cluster.t, err)
		return
	}
	out, code := cairnAt(a.cluster.alive()[0], args...)
	if code != 0 && (code != foundProblem || !onlyReads.MatchString(command)) {
		a.cluster.t.Errorf("the printed command %q has failed with exit code %d:\n%s", command, code, out)
	}
}

// inspect runs the printed commands that only read. They must work while the fault lasts.
func (a *advice) inspect(kinds []string) {
	a.cluster.t.Helper()
	for _, kind := range kinds {
		for _, command := range a.commands(kind) {
			if onlyReads.MatchString(command) && !a.ran[command] {
				a.ran[command] = true
				a.execute(command)
			}
		}
	}
}

// wantFollowed checks that the test has used the advice for each kind, and has run all its commands.
func (a *advice) wantFollowed(kinds []string) {
	a.cluster.t.Helper()
	for _, kind := range kinds {
		if !a.followed[kind] {
			a.cluster.t.Errorf("%s: the test has not followed the advice %q", kind, a.texts(kind))
		}
		for _, command := range a.commands(kind) {
			if !a.ran[command] {
				a.cluster.t.Errorf("%s: the test has not run the printed command %q", kind, command)
			}
		}
	}
}

func (a *advice) awaitNoProblems() {
	a.cluster.t.Helper()
	a.cluster.awaitProblems(nil)
}
