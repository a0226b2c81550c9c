package main

import "testing"

func TestTargetTimeNeedsUnambiguousZone(t *testing.T) {
	for text, want := range map[string]string{
		"2026-03-01T14:05:00Z":        "2026-03-01T14:05:00Z",
		"2026-03-01 15:05:00.25+01":   "2026-03-01T14:05:00.25Z",
		"2026-03-01 14:05:00.250 GMT": "2026-03-01T14:05:00.25Z",
		"2026-03-01 09:05:00 -0500":   "2026-03-01T14:05:00Z",
		"2026-03-01 19:35+05:30":      "2026-03-01T14:05:00Z",
		"2026-03-01 14:05 UTC":        "2026-03-01T14:05:00Z",
		"2026-03-01 14:05:00":         "",
		"2026-03-01 14:05:00 CST":     "",
		"2026-03-01 14:05:00 UTC+1":   "",
	} {
		if got, err := parseTargetTime(text); got != want || (err == nil) != (want != "") {
			t.Errorf("%s: got %q and the error %v, want %q", text, got, err, want)
		}
	}
}
