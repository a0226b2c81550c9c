package virtual

import (
	"io"
	"strings"
	"testing"
)

func TestUnknownReleaseOfGoIsRefused(t *testing.T) {
	for _, version := range []string{"go1.25.3", "go1.27.0", "go1.260", "devel go1.27-0123abc"} {
		err := sources{}.patchGo(version, t.TempDir())
		if err == nil || !strings.Contains(err.Error(), "install "+supportedGo) {
			t.Errorf("%s: got %v, want advice to install %s", version, err, supportedGo)
		}
	}
}

func TestInsertionNeedsOneAnchor(t *testing.T) {
	s := sources{"a.go": "func f() {\n\treturn\n}\nfunc g() {\n}\n"}
	for _, anchor := range []string{"func ", "func h("} {
		if err := s.insert("a.go", anchor, "x()"); err == nil {
			t.Errorf("anchor %q: got no error", anchor)
		}
	}
	err := s.insert("a.go", "func g(", "x()")
	if want := "func f() {\n\treturn\n}\nfunc g() {\nx()\n}\n"; err != nil || s["a.go"] != want {
		t.Errorf("got %q, %v; want %q", s["a.go"], err, want)
	}
}

func TestRunNeedsTheOverlay(t *testing.T) {
	if err := Run(1, io.Discard, func(*World) { t.Error("main was called") }); err == nil {
		t.Error("got no error")
	}
}
