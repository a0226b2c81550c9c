package console

import (
	"slices"

	"github.com/cairndb/cairn/internal/shardstatus"
)

// promiseEntry has the key "promise/RANK", in the order of cairn status, whose texts it has. See clusterpb.Promise.
type promiseEntry struct {
	Summary string   `json:"summary"`
	Details []string `json:"details,omitempty"`
	Kept    bool     `json:"kept,omitempty"`
	// ShardGroup is not set for keyspaces, which hold Cairn's own data and that of its clients.
	ShardGroup bool `json:"shardGroup,omitempty"`
	// Unavailable is set if some shards accept no writes.
	Unavailable bool `json:"unavailable,omitempty"`
	// Rebuilt and Missing count the copies of a repair.
	Rebuilt uint32 `json:"rebuilt,omitempty"`
	Missing uint32 `json:"missing,omitempty"`
}

// addPromises adds the promises of the last survey to the view. If a problem has appeared since then, the survey no
// longer shows that a promise is kept, so those promises are left out until the next survey.
func (s *sample) addPromises(isOutdated bool) {
	texts := slices.DeleteFunc(shardstatus.DescribePromises(s.survey.promises), func(t shardstatus.PromiseText) bool {
		return isOutdated && t.Promise.Kept
	})
	for rank, text := range texts[:min(len(texts), maxPromises)] {
		s.view[key("promise", uint64(rank))] = promiseEntry{
			Summary:     text.Summary,
			Details:     text.Details,
			Kept:        text.Promise.Kept,
			ShardGroup:  text.Promise.ShardGroup,
			Unavailable: text.Promise.Unavailable.GetCount() > 0,
			Rebuilt:     text.Promise.Repair.GetCopiesDone(),
			Missing:     text.Promise.Repair.GetCopiesMissing(),
		}
	}
}
