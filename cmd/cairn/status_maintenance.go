package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/cairndb/cairn/api/clusterpb"
)

// maintenanceView is the part of cairn status about work that waits. Scripts rely on its JSON: fields may only be
// added.
type maintenanceView struct {
	Window      string   `json:"window"`       // the policy maintenance_window; empty: there is none
	ClosedUntil string   `json:"closed_until"` // empty: the window is open
	Waiting     []string `json:"waiting"`      // for the window
	Scheduled   []string `json:"scheduled"`    // with --at
}

func toMaintenanceView(m *clusterpb.MaintenanceStatus) *maintenanceView {
	if m == nil {
		return nil
	}
	return &maintenanceView{
		Window:      m.Window,
		ClosedUntil: timeString(m.ClosedUntilUnixMicros),
		Waiting:     append([]string{}, m.Waiting...),
		Scheduled:   append([]string{}, m.Scheduled...),
	}
}

func (p printer) maintenance(m *clusterpb.MaintenanceStatus) error {
	if m == nil {
		return nil
	}
	var b strings.Builder
	b.WriteString("\n")
	if m.ClosedUntil != "" {
		fmt.Fprintf(&b, "maintenance window: %s, closed until %s\n", m.Window, m.ClosedUntil)
	} else if m.Window != "" {
		fmt.Fprintf(&b, "maintenance window: %s, open\n", m.Window)
	}
	for _, what := range m.Waiting {
		fmt.Fprintf(&b, "  waiting for it: %s\n", p.nodes.WithNames(what))
	}
	for _, what := range m.Scheduled {
		fmt.Fprintf(&b, "scheduled: %s\n", p.nodes.WithNames(what))
	}
	_, err := io.WriteString(p.Writer, b.String())
	return err
}
