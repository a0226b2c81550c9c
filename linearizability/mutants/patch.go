package mutants

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// Patch is the change of one file.
type Patch struct {
	Path  string
	hunks [][]string // lines that start with ' ' (context), '-' or '+'
}

// contextLines is the number of unchanged lines around each change in a formatted patch.
const contextLines = 3

const (
	virtualLine = "Search: virtual"
	fileStart   = "\n--- a/" // precedes the path of each changed file
)

// parse reads a patch with its description.
func parse(text string) (*Mutant, error) {
	m := &Mutant{}
	head, diff, ok := strings.Cut(text, fileStart)
	if !ok {
		return nil, errors.New("no line starts with --- a/")
	}
	for line := range strings.Lines(head) {
		line = strings.TrimSuffix(line, "\n")
		if v, ok := strings.CutPrefix(line, "Reproduces: "); ok {
			m.Reproduces = v
		} else if v, ok := strings.CutPrefix(line, "Test: "); ok {
			m.Tests = append(m.Tests, strings.Fields(v))
		} else if v, ok := strings.CutPrefix(line, "Scenario: "); ok {
			m.Scenario = v
		} else if v, ok := strings.CutPrefix(line, "Missed: "); ok {
			m.Missed = v
		} else if v, ok := strings.CutPrefix(line, "Seeds: "); ok {
			for word := range strings.FieldsSeq(v) {
				seed, err := strconv.ParseUint(word, 10, 64)
				if err != nil {
					return nil, fmt.Errorf("invalid seed %q", word)
				}
				m.Seeds = append(m.Seeds, seed)
			}
		} else if line == virtualLine {
			m.Virtual = true
		} else if line != "" {
			m.Effect = strings.TrimSpace(m.Effect + " " + line)
		}
	}
	if m.Effect == "" || m.Reproduces == "" {
		return nil, errors.New(
			"the description needs a sentence about the effect, and a line that starts with Reproduces:")
	}
	for _, file := range strings.Split(diff, fileStart) {
		path, rest, _ := strings.Cut(file, "\n")
		p := Patch{Path: path}
		for i, line := range strings.Split(strings.TrimSuffix(rest, "\n"), "\n") {
			switch {
			case i == 0 && line == "+++ b/"+path:
			case strings.HasPrefix(line, "@@ "):
				p.hunks = append(p.hunks, nil)
			case len(p.hunks) > 0 && line != "" && strings.Contains(" -+", line[:1]):
				last := &p.hunks[len(p.hunks)-1]
				*last = append(*last, line)
			default:
				return nil, fmt.Errorf("%s: not a line of a unified diff: %q", path, line)
			}
		}
		m.Files = append(m.Files, p)
	}
	return m, nil
}

// description returns the part of the patch that precedes the diff.
func (m *Mutant) description() string {
	var head strings.Builder
	fmt.Fprintf(&head, "%s\n\nReproduces: %s\n", m.Effect, m.Reproduces)
	for _, args := range m.Tests {
		fmt.Fprintf(&head, "Test: %s\n", strings.Join(args, " "))
	}
	if m.Virtual {
		fmt.Fprintln(&head, virtualLine)
	}
	if m.Scenario != "" {
		fmt.Fprintln(&head, "Scenario:", m.Scenario)
	}
	if len(m.Seeds) > 0 {
		fmt.Fprintln(&head, "Seeds:", strings.Trim(fmt.Sprint(m.Seeds), "[]"))
	}
	if m.Missed != "" {
		fmt.Fprintln(&head, "Missed:", m.Missed)
	}
	return head.String()
}

// A Diff contains all lines of a file, marked ' ' if unchanged, '-' if removed and '+' if added.
type Diff []string

// Apply finds the lines of each hunk in a file and changes them. Line numbers do not matter, but the lines must occur
// exactly once.
func (p *Patch) Apply(file string) (Diff, error) {
	var diff Diff
	for line := range strings.Lines(file) {
		diff = append(diff, " "+strings.TrimSuffix(line, "\n"))
	}
	for i, h := range p.hunks {
		at := find(diff, h)
		if len(at) != 1 {
			return nil, fmt.Errorf("%s: the old lines of hunk %d occur %d times, not once", p.Path, i+1, len(at))
		}
		old := 0
		for _, line := range h {
			if line[0] != '+' {
				old++
			}
		}
		diff = append(diff[:at[0]:at[0]], append(append(Diff{}, h...), diff[at[0]+old:]...)...)
	}
	return diff, nil
}

// find returns the indexes where the old lines of a hunk occur.
func find(diff Diff, hunk []string) (at []int) {
	for i := range diff {
		j := i
		for _, line := range hunk {
			if line[0] == '+' {
				continue
			}
			if j >= len(diff) || diff[j][0] != ' ' || diff[j][1:] != line[1:] {
				j = -1
				break
			}
			j++
		}
		if j >= 0 {
			at = append(at, i)
		}
	}
	return at
}

// New returns the changed file.
func (d Diff) New() string {
	var b strings.Builder
	for _, line := range d {
		if line[0] != '-' {
			b.WriteString(line[1:] + "\n")
		}
	}
	return b.String()
}
