package calendar

import (
	"strings"
	"testing"
	"time"
)

func TestClosedUntil(t *testing.T) {
	const open = ""
	for _, c := range []struct{ window, now, want string }{
		{"", "2027-01-05T12:00:00Z", open},
		{"02:00-04:00", "2027-01-05T01:59:59Z", "Tue 2027-01-05 02:00 UTC"},
		{"02:00-04:00", "2027-01-05T02:00:00Z", open},
		{"02:00-04:00", "2027-01-05T04:00:00Z", "Wed 2027-01-06 02:00 UTC"},
		{"Sat 02:00-04:00 Europe/Berlin", "2027-01-09T01:30:00Z", open},
		{"Sat 02:00-04:00 Europe/Berlin", "2027-01-09T03:30:00Z", "Sat 2027-01-16 02:00 CET"},
		{"sat 02:00-04:00 Europe/Berlin", "2027-07-01T00:00:00Z", "Sat 2027-07-03 02:00 CEST"},
		{"Mon 08:00-10:00 Pacific/Auckland", "2027-01-03T20:00:00Z", open}, // Sunday in UTC
		{"Fri 22:00-04:00", "2027-01-09T03:00:00Z", open},                  // Saturday morning
		{"Fri 22:00-04:00", "2027-01-08T03:00:00Z", "Fri 2027-01-08 22:00 UTC"},
		{"Fri-Mon,Wed 00:00-24:00", "2027-01-04T23:59:00Z", open},
		{"Fri-Mon,Wed 00:00-24:00", "2027-01-05T00:00:00Z", "Wed 2027-01-06 00:00 UTC"},
		{"Sun 01:00-04:00 Europe/Berlin", "2027-03-28T01:59:00Z", open}, // the clock has skipped an hour
		{"Sun 01:00-04:00 Europe/Berlin", "2027-03-28T02:00:00Z", "Sun 2027-04-04 01:00 CEST"},
		{"Sun 02:00-03:00 Europe/Berlin", "2027-03-27T00:00:00Z", "Sun 2027-04-04 02:00 CEST"}, // the whole window
	} {
		w, err := ParseWindow(c.window)
		now, _ := time.Parse(time.RFC3339, c.now)
		got := strings.TrimPrefix(w.Obstacle(now.UnixMicro()), "the maintenance window is closed until ")
		if err != nil || got != c.want {
			t.Errorf("%q at %s: got %q and %v, want %q", c.window, c.now, got, err, c.want)
		}
	}
}

func TestParseNamesTheMistake(t *testing.T) {
	for text, want := range map[string]string{
		"Sat":                       "want [DAYS]",
		"Sat Sun 02:00-04:00":       "want [DAYS]",
		"Saturday 02:00-04:00":      "unknown day",
		"Sat 02:00":                 "is not HH:MM-HH:MM",
		"02:00-25:00":               "is not HH:MM-HH:MM",
		"02:00-02:05":               "at least 10 minutes",
		"02:00-04:00 Europe/Berlim": "unknown time zone",
		"02:00-04:00 Local":         "unknown time zone",
	} {
		if _, err := ParseWindow(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}

// Every window that ParseWindow accepts opens within two weeks, and is open at the time that ClosedUntil names.
func FuzzParseWindow(f *testing.F) {
	f.Add("Mon-Thu,Sat 22:00-04:00 Europe/Berlin", uint32(1_800_000_000))
	f.Add("Sun 02:00-03:00 America/New_York", uint32(1_804_900_000))
	f.Fuzz(func(t *testing.T, text string, seconds uint32) {
		w, _ := ParseWindow(text)
		now := time.Unix(int64(seconds), 0)
		opens := w.ClosedUntil(now)
		if opens.IsZero() {
			return
		}
		if wait := opens.Sub(now); wait <= 0 || wait > 15*24*time.Hour || !w.ClosedUntil(opens).IsZero() {
			t.Errorf("%q at %s: closed until %s, and then until %s", text, now, opens, w.ClosedUntil(opens))
		}
	})
}
