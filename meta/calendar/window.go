// Package calendar parses the policy maintenance_window, and computes when the window opens. Outside the window, Cairn
// starts no voluntary switchover or move: the planner (allocator) and the rollouts (meta/rollout) wait. Repairs and
// failovers never wait. The package reads no clock.
package calendar

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	_ "time/tzdata" // a container may have no table of time zones, and all nodes must know the window's zone

	"github.com/cairndb/cairn/api/metapb"
)

// Window is a period that recurs on some days of the week. The zero Window is always open.
type Window struct {
	days       [7]bool // by time.Weekday: the days on which the window opens
	start, end int     // minutes after that day's midnight. Invariant: start < end <= start + minutesPerDay
	zone       *time.Location
}

const (
	minutesPerDay = 24 * 60
	// minMinutes is the shortest window. A shorter one could pass while a scheduler starts, or a rollout prepares.
	minMinutes = 10
)

// ParseWindow parses "[DAYS] HH:MM-HH:MM [ZONE]", such as "Mon-Thu,Sat 22:00-04:00 Europe/Berlin". The default is every
// day, in UTC. A window that ends before its start ends on the next day. The empty text is the zero Window.
func ParseWindow(text string) (Window, error) {
	if text == "" {
		return Window{}, nil
	}
	words := strings.Fields(text)
	at := slices.IndexFunc(words, func(word string) bool { return strings.Contains(word, ":") })
	if at < 0 || at > 1 || len(words) > at+2 {
		return Window{}, errors.New("want [DAYS] HH:MM-HH:MM [ZONE]")
	}
	days, zone := "Mon-Sun", "UTC"
	if at == 1 {
		days = words[0]
	}
	if len(words) > at+1 {
		zone = words[at+1]
	}
	var w Window
	for _, err := range []error{w.parseDays(days), w.parseHours(words[at]), w.parseZone(zone)} {
		if err != nil {
			return Window{}, err
		}
	}
	return w, nil
}

// WindowText returns the cluster's policy maintenance_window, or "".
func WindowText(policies []*metapb.PolicyRecord) string {
	for _, p := range policies {
		if p.GetKeyspaceId() == 0 {
			return p.GetCluster().GetMaintenanceWindow()
		}
	}
	return ""
}

// WindowOf returns the window of a cluster with the given policies, which were checked before they were stored.
func WindowOf(policies []*metapb.PolicyRecord) Window {
	w, _ := ParseWindow(WindowText(policies))
	return w
}

// ClosedUntil returns when the window opens next, in its time zone. It returns the zero time if the window is open.
// Both ends follow the local clock, so a window is shorter or longer in a night in which that clock changes.
func (w Window) ClosedUntil(now time.Time) time.Time {
	if w.zone == nil {
		return time.Time{}
	}
	year, month, today := now.In(w.zone).Date()
	for day := today - 1; ; day++ { // ends within two weeks, because a change of the clock skips one window at most
		start := time.Date(year, month, day, 0, w.start, 0, 0, w.zone)
		end := time.Date(year, month, day, 0, w.end, 0, 0, w.zone)
		weekday := time.Date(year, month, day, 0, 0, 0, 0, time.UTC).Weekday()
		switch {
		case !w.days[weekday] || !now.Before(end) || !start.Before(end):
		case now.Before(start):
			return start
		default:
			return time.Time{}
		}
	}
}

// Obstacle returns why voluntary work must wait at the given Unix time, or "" if the window is open.
func (w Window) Obstacle(nowMicros int64) string {
	opens := w.ClosedUntil(time.UnixMicro(nowMicros))
	if opens.IsZero() {
		return ""
	}
	return "the maintenance window is closed until " + FormatTime(opens)
}

// FormatTime returns a time for messages, such as "Sat 2027-01-09 02:00 CET".
func FormatTime(t time.Time) string { return t.Format("Mon 2006-01-02 15:04 MST") }

func (w *Window) parseDays(list string) error {
	for item := range strings.SplitSeq(list, ",") {
		from, to, isRange := strings.Cut(item, "-")
		if !isRange {
			to = from
		}
		first, last := weekday(from), weekday(to)
		if first < 0 || last < 0 {
			return fmt.Errorf("unknown day %q (valid: Mon to Sun, a range such as Mon-Fri, or a list)", item)
		}
		for day := first; day != last; day = (day + 1) % len(w.days) {
			w.days[day] = true
		}
		w.days[last] = true
	}
	return nil
}

// weekday returns the number of a day as in time.Weekday, or -1.
func weekday(name string) int {
	return slices.Index([]string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"}, strings.ToLower(name))
}

func (w *Window) parseHours(text string) error {
	from, to, _ := strings.Cut(text, "-")
	start, startErr := time.Parse("15:04", from)
	end, endErr := time.Parse("15:04", strings.Replace(to, "24:00", "00:00", 1))
	if startErr != nil || endErr != nil {
		return fmt.Errorf("%q is not HH:MM-HH:MM", text)
	}
	w.start, w.end = start.Hour()*60+start.Minute(), end.Hour()*60+end.Minute()
	if w.end <= w.start {
		w.end += minutesPerDay
	}
	if w.end-w.start < minMinutes {
		return fmt.Errorf("the window must last at least %d minutes", minMinutes)
	}
	return nil
}

func (w *Window) parseZone(name string) (err error) {
	w.zone, err = time.LoadLocation(name)
	if err != nil || name == "Local" { // the nodes may have different local zones
		return fmt.Errorf("unknown time zone %q (valid: UTC, or a name such as Europe/Berlin)", name)
	}
	return nil
}
