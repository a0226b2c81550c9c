package backup

import (
	"errors"
	"strings"
	"time"

	"github.com/robfig/cron/v3"
)

// CheckSchedule returns an error unless text is a cron schedule that names some time.
func CheckSchedule(text string) error {
	_, err := NextTime(text, time.Unix(0, 0))
	return err
}

// NextTime returns the first time of a schedule that is later than after.
func NextTime(text string, after time.Time) (time.Time, error) {
	if strings.Contains(text, "TZ=") { // nodes may have different tables of time zones, or none
		return time.Time{}, errors.New("schedules are in UTC")
	}
	schedule, err := cron.ParseStandard(text)
	if err != nil {
		return time.Time{}, err
	}
	next := schedule.Next(after.UTC())
	if next.IsZero() {
		return next, errors.New("this date does not exist")
	}
	if every, ok := schedule.(cron.ConstantDelaySchedule); ok && every.Delay < time.Minute {
		return next, errors.New("the interval must be at least 1m")
	}
	return next, nil
}
