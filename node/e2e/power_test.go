package e2e

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// A node needs these files to serve while `sys` has no quorum. An outdated list of users would also bring back
// permissions that have been revoked.
func TestSavedFilesSurviveLossOfPower(t *testing.T) {
	c, all := startOnMachines(t, 3)
	p := c.procs[0]
	for round := range 8 { // a loss of power keeps some unsynced changes, at random
		name := fmt.Sprint("app", round)
		c.wantOutput("exit 0", "keyspace create --single "+name)
		path := filepath.Join(p.store, "keyspaces")
		var saved []byte
		c.eventually(time.Minute, func() (err error) {
			if saved, err = os.ReadFile(path); !bytes.Contains(saved, []byte(name)) {
				return fmt.Errorf("got %q and the error %v, want the name %s", saved, err, name)
			}
			return nil
		})
		<-time.After(time.Second) // no event marks the end of the write
		all[p].LosePower()
		if got, err := os.ReadFile(path); !bytes.Equal(got, saved) {
			t.Fatalf("after a loss of power: got %q and the error %v, want %q", got, err, saved)
		}
		p.start()
		c.waitReady()
	}
}
