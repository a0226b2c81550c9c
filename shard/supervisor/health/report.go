package health

import (
	"encoding/json"

	"github.com/cairndb/cairn/shard"
)

// The values of Report.State that all databases share. Only the first three pass a health check.
const (
	StatePrimary      = "primary"      // the server may serve writes now
	StateStandby      = "standby"      // the server receives the leader's log
	StateObserver     = "observer"     // like a standby, but the copy never leads
	StatePromoting    = "promoting"    // the copy was chosen to lead, and does not serve yet
	StateConnecting   = "connecting"   // the copy is to follow a leader, and receives nothing yet
	StateCloning      = "cloning"      // the copy receives all data
	StateFenced       = "fenced"       // the server runs, but neither leads nor follows
	StateUnresponsive = "unresponsive" // the server or its disk does not answer
	StateStopped      = "stopped"      // no server runs
)

// Report describes one server to operators and load balancers. The health checks, /status, /metrics and the command
// status are all derived from it. Scripts rely on its JSON, so fields may only be added.
type Report struct {
	Shard shard.ID `json:"shard"`
	Port  int      `json:"port"`
	// State is one of the constants above, or one of profile.Profile.States.
	State string `json:"state"`
	// Epoch is the latest epoch that the copy has accepted.
	Epoch uint64 `json:"epoch"`
	// LagBytes is the part of the leader's log that a standby or an observer has not applied.
	LagBytes int64    `json:"lag_bytes"`
	Paused   bool     `json:"paused"`
	Warnings []string `json:"warnings,omitempty"`
	// Fields has the copy's position (see PositionField), and whatever else the database reports. In JSON, they follow
	// the other fields in the same object. Decoding ignores them.
	Fields []Field `json:"-"`
}

// Field is a number in a Report that only some databases have.
type Field struct {
	Key   string // in JSON, and in supervisor.Program.Columns
	Value float64
	Text  string // if set, JSON and tables show this text instead of Value
	// Metric is the name of the series for Value, without the agent's prefix, and Help describes it. Both are optional.
	Metric, Help string
	// IsCounter makes the metric a counter. Value then only grows, until the server restarts.
	IsCounter bool
}

// PositionField returns the field "position", for a database that has no special term for the offset in its log.
func PositionField(offset uint64) Field {
	return Field{Key: "position", Value: float64(offset), Metric: "position", Help: "Offset of the copy in the log."}
}

// MarshalJSON implements json.Marshaler.
func (r Report) MarshalJSON() ([]byte, error) {
	type withoutMethods Report
	object, err := json.Marshal(withoutMethods(r))
	if err != nil {
		return nil, err
	}
	for _, f := range r.Fields {
		var value any = f.Value
		if f.Text != "" {
			value = f.Text
		}
		member, err := json.Marshal(map[string]any{f.Key: value})
		if err != nil {
			return nil, err
		}
		object[len(object)-1] = ','
		object = append(object, member[1:]...)
	}
	return object, nil
}
