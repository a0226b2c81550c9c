package desc_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/cairndb/cairn/meta/desc"
	"github.com/cairndb/cairn/meta/desc/desctest"
)

func TestStepsRespectKindsAndInSyncSet(t *testing.T) {
	alone := desctest.InSyncShard("in-sync joining witness learner,out observer", 7)
	two := desctest.InSyncShard("in-sync in-sync witness learner,out", 7)
	three := desctest.InSyncShard("in-sync in-sync witness learner,in-sync", 7)
	two.Shard.MinCopies, three.Shard.MinCopies = 2, 2
	demoted := desc.Clone(alone)
	demoted.Generation++
	demoted.Replicas[3].Kind = desc.Witness
	errorOf := func(_ any, err error) string { return fmt.Sprint(err) }
	for name, c := range map[string]struct{ got, want string }{
		"promote an observer":            {errorOf(desc.Promote(alone, 5)), "cannot vote"},
		"swap an observer in":            {errorOf(desc.BeginSwap(alone, 5, 2)), "cannot vote"},
		"remove the last copy in sync":   {errorOf(desc.RemoveVoter(alone, 1)), "no remaining voter is in sync"},
		"swap the last copy in sync out": {errorOf(desc.BeginSwap(alone, 4, 1)), "no remaining voter is in sync"},
		"remove a needed copy":           {errorOf(desc.RemoveVoter(two, 2)), "min_copies=2"},
		"swap a needed copy out":         {errorOf(desc.BeginSwap(two, 4, 2)), "min_copies=2"},
		"swap a spare copy out":          {errorOf(desc.BeginSwap(three, 4, 2)), "<nil>"},
		"turn a copy into a witness":     {errorOf(desc.Check(alone, demoted)), "neither a witness nor an observer"},
		"add a witness to a plain range": {
			errorOf(desc.AddLearnerOfKind(desctest.First(4, 4), 2, desc.Witness)), "needs a shard with an in-sync set",
		},
	} {
		if !strings.Contains(c.got, c.want) {
			t.Errorf("%s: got the error %q, want %q", name, c.got, c.want)
		}
	}
}
