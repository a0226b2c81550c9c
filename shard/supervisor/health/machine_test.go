package health

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cairndb/cairn/shard"
)

func TestMachineReportsFaultsOfAllCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := filepath.Join(t.TempDir(), "agent")
		program, answers := filepath.Join(dir, "server"), make(chan struct{}, 2)
		m := Machine{Directory: dir, OverdueAfter: time.Second, Programs: func() []string {
			<-answers
			return []string{"/missing", program}
		}}
		want := func(kinds ...string) {
			t.Helper()
			var got []string
			for _, c := range m.Conditions() {
				if c.Effect == shard.Unfit {
					got = append(got, c.Kind)
				}
			}
			if !slices.Equal(got, kinds) {
				t.Errorf("got %q, want %q", got, kinds)
			}
		}
		answers <- struct{}{}
		want("directory", "program")
		if os.Mkdir(dir, 0o700) != nil || os.WriteFile(program, nil, 0o700) != nil {
			t.Fatal("cannot create the program")
		}
		answers <- struct{}{}
		want()
		want() // this inspection hangs
		time.Sleep(time.Second)
		want("disk-hung")
		close(answers)
	})
}
