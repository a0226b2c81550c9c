package support

import (
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// MaxDrift is the maximum deviation of a clock's rate from true time, in parts per thousand. It is part of the
// protocol: all nodes must use the same value.
const MaxDrift = 50

// Config configures a Requester and a Supporter.
type Config struct {
	Self        base.NodeID
	Incarnation base.Incarnation
	Seed        uint64 // seed of the jitter
	// Interval is the time between requests to each peer, and Duration the requested length of support. While Duration
	// lasts, late or lost answers do no harm. If requests or answers are slow, the node requests IdleDuration instead.
	Interval, Duration time.Duration
	// IdleInterval and IdleDuration apply while the node leads no active range. Its failure may then be detected later,
	// because no client waits for it.
	IdleInterval, IdleDuration time.Duration
	// MaxDuration is the maximum length of a promise, and the time after a start for which a node neither votes nor
	// campaigns. All nodes must use the same value.
	MaxDuration time.Duration
	// DiskLimit is the time without a completed disk write after which the node stops requesting support. On an idle
	// node it is at least IdleDuration, because each check of an idle disk costs an extra write.
	DiskLimit time.Duration
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	if c.Interval == 0 {
		c.Interval = SupportInterval
	}
	if c.Duration == 0 {
		c.Duration = SupportDuration
	}
	if c.MaxDuration == 0 {
		c.MaxDuration = SupportMaxDuration
	}
	if c.IdleDuration == 0 {
		c.IdleDuration = min(max(SupportIdleDuration, c.Duration), c.MaxDuration)
	}
	if c.IdleInterval == 0 {
		c.IdleInterval = max(c.Interval, min(SupportIdleInterval, c.IdleDuration*4/9))
	}
	if c.DiskLimit == 0 {
		c.DiskLimit = supportDiskLimit
	}
}

// Validate returns all errors of the configuration, joined.
func (c *Config) Validate() error {
	var errs []error
	if c.Self == 0 || c.Incarnation == 0 {
		errs = append(errs, errors.New("no node id or no incarnation"))
	}
	if c.Interval <= 0 {
		errs = append(errs, fmt.Errorf("invalid support interval %s", c.Interval))
	}
	if c.Duration < 2*c.Interval {
		errs = append(errs, fmt.Errorf(
			"support duration %s is too short: must be at least twice the interval %s, so that one message may be lost",
			c.Duration, c.Interval))
	}
	if c.IdleInterval < c.Interval || c.IdleDuration < 2*c.IdleInterval || c.IdleDuration > c.MaxDuration {
		errs = append(errs, fmt.Errorf("idle interval %s or duration %s is invalid: "+
			"the interval must be at least %s, the duration from twice the idle interval to %s",
			c.IdleInterval, c.IdleDuration, c.Interval, c.MaxDuration))
	}
	if c.DiskLimit <= 0 {
		errs = append(errs, fmt.Errorf("invalid disk limit %s", c.DiskLimit))
	}
	if c.MaxDuration < c.Duration {
		errs = append(errs, fmt.Errorf("support duration %s exceeds the maximum of %s", c.Duration, c.MaxDuration))
	}
	return errors.Join(errs...)
}

// Token identifies a period of support of one node for another.
type Token struct {
	Incarnation base.Incarnation // of the supporter
	Epoch       uint64
}

// Less reports whether t is older than u. Both must be tokens of the same supporter for the same requester.
func (t Token) Less(u Token) bool {
	return t.Incarnation < u.Incarnation || t.Incarnation == u.Incarnation && t.Epoch < u.Epoch
}

// Request asks a node for support.
type Request struct {
	Incarnation base.Incarnation // of the requester
	Seq         uint64
	Duration    time.Duration
}

// Answer grants support for the requested duration, starting with the receipt of the request, on the supporter's clock.
type Answer struct {
	Incarnation base.Incarnation // of the requester
	Seq         uint64
	Token       Token
}
