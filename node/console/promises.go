package console

import (
	"github.com/cairndb/cairn/internal/shardstatus"
)

// promiseEntry has the key "promise/RANK", in the order of cairn status, whose texts it has. See clusterpb.Promise.
type promiseEntry struct {
	Summary string   `json:"summary"`
	Details []string `json:"details,omitempty"`
	Kept    bool     `json:"kept,omitempty"`
	// Unavailable is set if some shards accept no writes.
	Unavailable bool `json:"unavailable,omitempty"`
	// Rebuilt and Missing count the copies of a repair.
	Rebuilt uint32 `json:"rebuilt,omitempty"`
	Missing uint32 `json:"missing,omitempty"`
}

// addPromises adds the promises of the last survey to the view.
func (s *sample) addPromises() {
	texts := shardstatus.DescribePromises(s.survey.promises)
	for rank, text := range texts[:min(len(texts), maxPromises)] {
		s.view[key("promise", uint64(rank))] = promiseEntry{
			Summary:     text.Summary,
			Details:     text.Details,
			Kept:        text.Promise.Kept,
			Unavailable: text.Promise.Unavailable.GetCount() > 0,
			Rebuilt:     text.Promise.Repair.GetCopiesDone(),
			Missing:     text.Promise.Repair.GetCopiesMissing(),
		}
	}
}
