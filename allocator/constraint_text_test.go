package allocator

import (
	"slices"
	"strings"
	"testing"
)

func TestParseConstraints(t *testing.T) {
	for text, want := range map[string][]Constraint{
		"":           nil,
		"+region=eu": {{Required, "region", "eu", 0, false}},
		"+region=eu:2,-zone=a,~ssd": {{Required, "region", "eu", 2, false},
			{Forbidden, "zone", "a", 0, false}, {Preferred, "", "ssd", 0, false}},
		"~ssd:1": {{Preferred, "", "ssd", 1, false}},
	} {
		got, err := ParseConstraints(text)
		if err != nil || !slices.Equal(got, want) || FormatConstraints(got) != text {
			t.Errorf("ParseConstraints(%q): got %v, error %v, formatted as %q; want %v",
				text, got, err, FormatConstraints(got), want)
		}
	}
	for text, wantErr := range map[string]string{
		"region=eu": "must begin with +",
		",":         "must begin with +",
		"+":         "must name a locality tier",
		"+=eu":      "must name a locality tier",
		"+region=":  "must name a locality tier",
		"+a=b=c":    "must name a locality tier",
		"+a b":      "must name a locality tier",
		"+ssd:0":    "1 to 99",
		"+ssd:x":    "1 to 99",
		"+ssd:02":   "1 to 99",
		"+ssd:":     "1 to 99",
		"-zone=a:2": "forbid all (-zone=a)",
		"+a,":       "must begin with +",
	} {
		if got, err := ParseConstraints(text); err == nil || !strings.Contains(err.Error(), wantErr) {
			t.Errorf("ParseConstraints(%q): got %v, error %v; want an error with %q", text, got, err, wantErr)
		}
	}
}

func FuzzParseConstraints(f *testing.F) {
	for _, s := range []string{"+region=eu:2,-zone=a,~ssd", "+ssd", "~a:9", "-", "+a=:1"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, text string) {
		cs, err := ParseConstraints(text)
		if err != nil {
			return
		}
		if back := FormatConstraints(cs); back != text {
			t.Errorf("FormatConstraints(ParseConstraints(%q)): got %q", text, back)
		}
	})
}
