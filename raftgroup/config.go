package raftgroup

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"github.com/cairndb/cairn/internal/base"
)

// Config configures a Loop.
type Config struct {
	Node        base.NodeID
	Incarnation base.Incarnation
	Store       LogStore
	Seed        uint64 // seed of the election timers

	// Supports provides the store-level support for this node. If it is nil, leaders hold no leases. SupportDuration is
	// the length of a support promise, from which election delays are derived. SilenceLimit is how long after NewLoop
	// replicas neither vote nor campaign, because an earlier process of the node may have promised support.
	Supports                      Supports
	SupportDuration, SilenceLimit time.Duration
	// HibernateAfter is the idle time after which a replica hibernates; 0 disables hibernation.
	HibernateAfter time.Duration

	// TickInterval is the interval of leader ticks, and so of heartbeats.
	TickInterval time.Duration
	// ElectionTicks is the election timeout in ticks. A follower that hears no leader for one to two timeouts
	// campaigns. A leader that hears no quorum for one timeout steps down.
	ElectionTicks int

	// MaxBatchBytes limits an entry with several commands.
	MaxBatchBytes uint64

	// These limits are explained with their defaults in limits.go.
	MaxMessageBytes, MaxApplyBytes, MaxUncommittedBytes, MaxInflightBytes uint64
	MaxInflightMessages                                                   int
	LogKeepEntries, LogKeepBytes                                          uint64
}

// EnsureDefaults sets fields that are zero.
func (c *Config) EnsureDefaults() {
	c.TickInterval = cmp.Or(c.TickInterval, TickInterval)
	c.ElectionTicks = cmp.Or(c.ElectionTicks, ElectionTicks)
	c.MaxMessageBytes = cmp.Or(c.MaxMessageBytes, uint64(maxMessageBytes))
	c.MaxBatchBytes = min(cmp.Or(c.MaxBatchBytes, uint64(maxBatchBytes)), c.MaxMessageBytes)
	c.MaxApplyBytes = cmp.Or(c.MaxApplyBytes, uint64(maxApplyBytes))
	c.MaxUncommittedBytes = cmp.Or(c.MaxUncommittedBytes, maxUncommittedBytes)
	c.MaxInflightBytes = cmp.Or(c.MaxInflightBytes, maxInflightBytes)
	c.MaxInflightMessages = cmp.Or(c.MaxInflightMessages, maxInflightMessages)
	c.LogKeepEntries = cmp.Or(c.LogKeepEntries, uint64(logKeepEntries))
	c.LogKeepBytes = cmp.Or(c.LogKeepBytes, LogKeepBytes)
}

// Validate returns all errors of the configuration, joined.
func (c *Config) Validate() error {
	var errs []error
	if c.Node == 0 {
		errs = append(errs, errors.New("no node id"))
	}
	if c.Store == nil {
		errs = append(errs, errors.New("no log store"))
	}
	if c.TickInterval <= 0 {
		errs = append(errs, fmt.Errorf("invalid tick interval %s", c.TickInterval))
	}
	if c.ElectionTicks < 2 {
		errs = append(errs,
			fmt.Errorf("election timeout of %d ticks is too short: must be at least 2", c.ElectionTicks))
	}
	if c.MaxInflightMessages < 1 || c.MaxMessageBytes == 0 || c.MaxInflightBytes < c.MaxMessageBytes {
		errs = append(errs,
			errors.New("limits of messages in flight are too small for one message of the maximum size"))
	}
	return errors.Join(errs...)
}

// electionTimeout returns the minimum time without a leader after which a replica campaigns.
func (c *Config) electionTimeout() time.Duration {
	return time.Duration(c.ElectionTicks) * c.TickInterval
}
