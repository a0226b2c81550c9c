package main

import (
	"testing"
	"time"
)

func TestAtMeansTheNextSuchTime(t *testing.T) {
	now := time.Date(2027, time.January, 31, 12, 0, 0, 0, time.FixedZone("", 3600))
	for text, want := range map[string]string{
		"12:01": "2027-01-31T12:01:00+01:00", "12:00": "2027-02-01T12:00:00+01:00", "3:00": "2027-02-01T03:00:00+01:00",
		"2027-01-31T10:00:00Z": "", "tonight": "", "": "",
	} {
		at, err := parseAt(text, now)
		if (err != nil) != (want == "") || err == nil && at.Format(time.RFC3339) != want {
			t.Errorf("%q: got %s and the error %v, want %q", text, at, err, want)
		}
	}
}
