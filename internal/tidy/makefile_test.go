package tidy

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// maxMakeTargets keeps the output of make help on one screen.
const maxMakeTargets = 25

var (
	// makeTarget matches the rule of a target that is not a file.
	makeTarget = regexp.MustCompile(`(?m)^([a-z0-9%-]+):(?:$|[^=].*)`)
	// makeCommand matches a call of make in a code span or at a prompt, and captures the targets.
	makeCommand = regexp.MustCompile("(?:`|^\\$ )make((?: [a-z][a-z0-9-]*)+)")
	// testMark matches a mark of tools/test-marked.sh, and captures its name.
	testMark = regexp.MustCompile(`^//test:(\S*)`)
)

// ruleMakefile checks that the Makefile has few targets, that make help lists all of them, that the documents name only
// targets that exist, and that a suite runs each marked test.
func ruleMakefile(t *tree) (found []finding) {
	var targets []string
	for _, match := range makeTarget.FindAllStringSubmatch(t.text["Makefile"], -1) {
		rule, target := match[0], match[1]
		targets = append(targets, target)
		if !strings.Contains(rule, " ## ") {
			found = append(found, finding{"Makefile", "make help omits " + target + ": describe it after ##"})
		}
	}
	if len(targets) > maxMakeTargets {
		problem := fmt.Sprintf("%d targets (limit: %d): merge variants behind SUITE", len(targets), maxMakeTargets)
		found = append(found, finding{"Makefile", problem})
	}
	for file, text := range t.text {
		if strings.HasSuffix(file, ".md") && file != "CHANGELOG.md" {
			found = append(found, unknownTargets(file, text, targets)...)
		}
		if strings.HasSuffix(file, "_test.go") {
			found = append(found, unknownMarks(file, text, t.text["Makefile"])...)
		}
	}
	return found
}

func unknownTargets(file, text string, targets []string) (found []finding) {
	for i, line := range strings.Split(text, "\n") {
		for _, match := range makeCommand.FindAllStringSubmatch(line, -1) {
			for _, target := range strings.Fields(match[1]) {
				if !slices.Contains(targets, target) {
					found = append(found, finding{where(file, i), "make has no target " + target + ": see make help"})
				}
			}
		}
	}
	return found
}

func unknownMarks(file, text, makefile string) (found []finding) {
	for i, line := range strings.Split(text, "\n") {
		match := testMark.FindStringSubmatch(line)
		if match == nil {
			continue
		}
		suite := regexp.MustCompile(`(?m)^test-servers\.` + regexp.QuoteMeta(match[1]) + ` += \$\(MARKED\)`)
		if !suite.MatchString(makefile) {
			found = append(found, finding{where(file, i), "no suite runs this mark: see MARKED in the Makefile"})
		}
	}
	return found
}
