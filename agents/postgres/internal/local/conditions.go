package local

import (
	"slices"

	"github.com/cairndb/cairn/agents/postgres/internal/durable"
	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor/health"
)

// The topics of warnings.
const (
	TopicProblem          health.Topic = "not-replicating" // why the copy neither leads nor streams
	TopicDamage           health.Topic = "damage"
	TopicLoopback         health.Topic = "loopback"
	TopicObstacle         health.Topic = "takeover"
	TopicVirtualIP        health.Topic = "virtual-ip"
	TopicVirtualIPSetup   health.Topic = "virtual-ip-setup"
	TopicHook             health.Topic = "hook"
	TopicDisk             health.Topic = "disk-space"
	TopicModule           health.Topic = "module"
	TopicRestart          health.Topic = "restart-pending"
	TopicSettings         health.Topic = "settings"
	TopicDrift            health.Topic = "drift"
	TopicSlots            health.Topic = "slots"
	TopicOrphanedSlots    health.Topic = "orphaned-slots"
	TopicUnusableSlots    health.Topic = "unusable-slots"
	TopicUnreadable       health.Topic = "unreadable"
	TopicPassword         health.Topic = "password"
	TopicCertificate      health.Topic = "certificate"
	TopicWALDirectory     health.Topic = "wal-directory"
	TopicArchive          health.Topic = "archive"
	TopicBackupOptions    health.Topic = "backup-options"
	TopicRetention        health.Topic = "retention"
	TopicSecrets          health.Topic = "secrets"
	TopicSubscriptions    health.Topic = "subscriptions"
	TopicUnchecked        health.Topic = "unchecked"
	TopicPeers            health.Topic = "peers"
	TopicDifferences      health.Topic = "differences"
	TopicDelay            health.Topic = "delay"
	TopicResumed          health.Topic = "resumed"
	TopicRules            health.Topic = "rules"
	TopicRulesAbsent      health.Topic = "rules-absent"
	TopicStopped          health.Topic = "process-stopped"
	TopicMissingSlots     health.Topic = "missing-slots"
	TopicShortfalls       health.Topic = "shortfalls"        // what else the shard would lose if this standby took over
	TopicDatabases        health.Topic = "databases"         // what a standby could not serve, unlike its primary
	TopicPrimaryDatabases health.Topic = "primary-databases" // what the primary cannot serve either
	TopicWrite            health.Topic = "write"
	TopicNames            health.Topic = "dns"
	TopicStamp            health.Topic = "stamp"
)

// The kinds of the conditions that both Status and Check report, besides the topics.
const (
	KindDiskHung = "disk-hung"
	KindLogins   = "logins"
)

// riskTopics are the warnings that set shard.Condition.Risk.
var riskTopics = []health.Topic{
	TopicDisk, TopicSettings, TopicUnreadable, TopicPassword, TopicArchive, TopicPeers, TopicDifferences, TopicStopped,
	TopicVirtualIP, TopicVirtualIPSetup, TopicHook, TopicRetention, TopicSubscriptions, TopicUnchecked, TopicLoopback,
	TopicCertificate, TopicWALDirectory, TopicDamage, TopicNames, TopicPrimaryDatabases, TopicRulesAbsent,
}

// Notify makes Cairn read the copy's status soon.
func (in *Instance) Notify() {
	if c := in.LatestCopy(); c != nil && c.Notify != nil {
		c.Notify()
	}
}

// WarnOfEvent sets a warning about a past event. A reload of the agent's file dismisses it.
func (in *Instance) WarnOfEvent(t health.Topic, text string) {
	in.warnings.SetTemporarily(t, text, "cairn-postgres reload on this machine")
}

// Conditions returns shard.Status.Conditions. It reads only memory.
func (in *Instance) Conditions() shard.Conditions { return in.conditions(in.State(), in.Observed()) }

func (in *Instance) conditions(s durable.State, o Observation) shard.Conditions {
	all := shard.Failed(o.Failure)
	isStandby := !s.IsPrimary() && in.Leadership() == nil && !s.Released
	outage := o.Outage.conditions(o.Streaming, s.Paused, in.machine.Cfg.UnresponsiveAfter)
	// A failure comes and goes with each Follow. If its text replaced that of the outage, each would cause an event.
	if isStandby && (o.Failure == "" || outage.Worst().Effect == shard.Down) {
		all = outage
	}
	if !isStandby && o.Promotion.IsRunning && o.Outage.Work.IsWork() {
		all = append(all, o.Outage.Work)
	}
	if o.Preparation.IsWork() {
		all = append(all, o.Preparation)
	}
	if o.Blockage.Effect == shard.Blocked && in.Leadership() != nil {
		all = append(all, o.Blockage)
	}
	if warning := in.disks.Warning(); warning != o.Blockage.Text {
		all = all.With(KindDiskHung, shard.Unfit, warning)
	}
	all = all.With("disk-full", shard.Degraded, o.Impairment)
	mayLead := !in.IsObserver() // no failover involves an observer
	if o.Logins.RefusesAll {
		all = all.With(KindLogins, shard.Unfit, o.Logins.Warning)
	} else if o.Logins.Warning != "" {
		all = append(all, shard.Condition{Kind: KindLogins, Text: o.Logins.Warning, Risk: mayLead})
	}
	if isStandby && mayLead && o.PeerFinding.Effect > shard.Notice {
		all = append(all, o.PeerFinding)
	}
	var notices shard.Conditions
	for _, c := range in.warnings.Conditions() {
		switch t := health.Topic(c.Kind); t {
		case TopicDamage:
			c.Effect = shard.Unfit
			c.Corrupt = true
		case TopicObstacle, TopicWrite:
			c.Effect = shard.Unfit
		case TopicMissingSlots, TopicShortfalls, TopicDatabases:
			if mayLead && s.Phase == durable.Whole && !s.Released {
				c.Effect = shard.Degraded
			}
		case TopicProblem: // it comes before the other notices
			// A standby that lacks only its leader is the very copy that should take over.
			if isStandby && o.Outage.IsStuck && !o.Streaming && !o.LacksLeader {
				c.Effect = shard.Unfit
			}
		default:
			// On a primary, TopicSlots reports slots that are already lost, which is no risk for the next failover.
			losesSlots := t == TopicSlots && !s.IsPrimary() && s.Phase == durable.Whole
			c.Risk = mayLead && (losesSlots || slices.Contains(riskTopics, t))
			notices = append(notices, c)
			continue
		}
		all = append(all, c)
	}
	return append(all, notices...)
}
