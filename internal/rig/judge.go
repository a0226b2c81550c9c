package rig

import (
	"slices"
	"strings"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
)

// judge decides which events a test has caused. It does no I/O. All machines share the host's clock.
type judge struct {
	causes      []cause
	established time.Time // see Cluster.Established

	machineOf    map[uint64]string    // by node
	healthyAt    map[string]time.Time // by machine: the latest switchover to it
	lossReported bool                 // a new leader has reported a loss that the test has caused
}

const switchover = "planned hand-over"

// orderlyCauses start the messages about a new leader that are no failover. So a message that is reworded fails the
// tests, instead of escaping the law.
var orderlyCauses = []string{
	switchover, "first leader", "a restore or an upgrade has gone back", "elected by the database",
}

// unexplained returns the failovers and losses that have no cause. The events are sorted by time.
func (j *judge) unexplained(events []event) (found []event) {
	j.machineOf, j.healthyAt = map[uint64]string{}, map[string]time.Time{}
	for _, e := range events {
		j.machineOf[e.NodeId] = e.machine
	}
	for _, e := range events {
		if !j.explains(e) {
			found = append(found, e)
		} else if e.Kind == clusterpb.Kind_KIND_POSSIBLE_LOSS && e.Epoch != 0 {
			j.lossReported = true
		} else if e.Kind == clusterpb.Kind_KIND_LEADER_CHANGED && strings.HasPrefix(e.Message, switchover) {
			j.healthyAt[e.machine] = e.time()
		}
	}
	return found
}

func (j *judge) explains(e event) bool {
	switch e.Kind {
	case clusterpb.Kind_KIND_LEADER_CHANGED:
		isCause := func(cause string) bool { return strings.HasPrefix(e.Message, cause) }
		return slices.ContainsFunc(orderlyCauses, isCause) || j.explainsFailover(e)
	case clusterpb.Kind_KIND_COPY_LOST:
		return j.hasCause(e, e.machine, lostCopy)
	case clusterpb.Kind_KIND_POSSIBLE_LOSS:
		switch {
		case j.hasCause(e, e.machine, lostRows):
			return true
		case strings.HasPrefix(e.Message, "set aside"):
			return j.lossReported || j.hasCause(e, e.machine, failover|lostCopy)
		case strings.HasPrefix(e.Message, "failover with asynchronous replication"):
			return j.explainsFailover(e)
		}
		return false
	}
	return true
}

// explainsFailover reports whether the former primary, or a majority around it, was disturbed.
func (j *judge) explainsFailover(e event) bool {
	former := j.machineOf[e.PeerNodeId]
	if e.time().Before(j.established) || j.hasCause(e, former, failover) {
		return true
	}
	disturbed := map[string]bool{}
	for _, c := range j.causes {
		if j.hasCause(e, c.machine, failover) {
			disturbed[c.machine] = true
		}
	}
	return len(disturbed) >= 2
}

// hasCause reports whether the test has acted on a machine before an event, with one of some effects.
func (j *judge) hasCause(e event, machine string, effects effect) bool {
	return slices.ContainsFunc(j.causes, func(c cause) bool {
		applies := c.machine == "" || c.machine == machine && c.at.After(j.healthyAt[machine])
		return applies && c.effects&effects != 0 && !c.at.After(e.time())
	})
}
