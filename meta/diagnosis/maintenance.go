package diagnosis

import (
	"fmt"
	"slices"
	"time"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/meta/calendar"
	"github.com/cairndb/cairn/meta/operation"
)

// Maintenance returns the state of the maintenance window at a Unix time, and the work that waits for the window or for
// its time. It returns nil if the cluster has neither a window nor a scheduled operation.
func Maintenance(c *Cluster, nowMicros int64) *clusterpb.MaintenanceStatus {
	m := &clusterpb.MaintenanceStatus{Window: calendar.WindowText(c.Records.Policies)}
	opens := calendar.WindowOf(c.Records.Policies).ClosedUntil(time.UnixMicro(nowMicros))
	isClosed := !opens.IsZero()
	if isClosed {
		m.ClosedUntil = calendar.FormatTime(opens)
		m.ClosedUntilUnixMicros = opens.UnixMicro()
		for _, goal := range slices.Compact(slices.Sorted(slices.Values(c.Verdicts.GetAwaitingWindow()))) {
			m.Waiting = append(m.Waiting, "the planner's goal "+goal)
		}
	}
	for _, op := range c.Records.Operations {
		title := fmt.Sprintf("operation %d (%s)", op.OpId, operation.Describe(op))
		switch {
		case operation.IsPending(op):
			m.Scheduled = append(m.Scheduled, title+" "+op.Waiting)
		case isClosed && operation.AwaitsWindow(op):
			m.Waiting = append(m.Waiting, title)
		}
	}
	if m.Window == "" && len(m.Scheduled) == 0 {
		return nil
	}
	return m
}
