package instrument

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// A seam that was renamed, or a malformed limit, would otherwise be noticed only by the first search.
func TestProductCanBeRewritten(t *testing.T) {
	root, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	p, err := Rewrite(root, nil /* changed */)
	if err != nil {
		t.Fatal(err)
	}
	for path, text := range p.Sources {
		if _, err := Parse(text); err != nil {
			t.Errorf("%s: %v", path, err)
		}
	}
	if len(p.Limits) == 0 || len(p.Branches) == 0 {
		t.Errorf("got %d limits and %d error branches, want some of each", len(p.Limits), len(p.Branches))
	}
}

func newSource(t *testing.T, text string) *source {
	t.Helper()
	f, err := Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	return &source{File: f, path: "node/x.go"}
}

func TestLimitsAndDerivedConstantsBecomeVariables(t *testing.T) {
	s := newSource(t, `package x
const (
	thrice = 3 * twice
	twice = 2 *
		pause
	pause = time.Second // varies in [10 * time.Millisecond, time.Minute]
	page int64 = 64 // varies in [1, 4 << 10]
	fixed = other.page
)
`)
	limits, err := varyLimits("node", []*source{s})
	if want := []Limit{{"node.pause", 1e7, 60e9}, {"node.page", 1, 4096}}; err != nil || !slices.Equal(limits, want) {
		t.Errorf("got %v, %v; want %v", limits, err, want)
	}
	want := `package x
const (
	_ = 0
	_ = 0

	_ = 0 // varies in [10 * time.Millisecond, time.Minute]
	_ = 0 // varies in [1, 4 << 10]
	fixed = other.page
)
var thrice = 3 * twice
var twice = 2 *
		pause
var page = simhook.Limit("node.page", int64(64))
var pause = simhook.Limit("node.pause", time.Second)
`
	if got := s.With(s.edits); got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}

func TestMalformedLimitsAreRefused(t *testing.T) {
	for _, comment := range []string{"varies from 1", "varies in [2, 1]", "varies in [1, page]", "varies in [0.5, 1]"} {
		s := newSource(t, "package x\nconst n = 1 // "+comment+"\n")
		if _, err := varyLimits("node", []*source{s}); err == nil || !strings.HasPrefix(err.Error(), "node/x.go:2") {
			t.Errorf("%q: got %v, want an error with its position", comment, err)
		}
	}
}

func TestOnlyErrorBranchesAndSignalsAreObserved(t *testing.T) {
	s := newSource(t, `package x
func f() {
	if err := g(); err != nil {}
	if errors.Is(err, io.EOF) {}
	if err == nil || peer != nil || !errors.Is(err, io.EOF) {}
	select {
	case wake <- struct{}{}:
	default:
	}
	select {
	case slots <- struct{}{}:
		work()
	default:
	}
}
`)
	if got, want := s.observe(), []string{"node/x.go:3", "node/x.go:4"}; !slices.Equal(got, want) {
		t.Errorf("got the branches %v, want %v", got, want)
	}
	got := s.With(s.edits)
	if !strings.Contains(got, `simhook.Signal(wake, "node/x.go:7")`) || strings.Contains(got, "Signal(slots") {
		t.Errorf("want a report of wake, but none of slots:\n%s", got)
	}
}
