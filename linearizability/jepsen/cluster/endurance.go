package cluster

import "time"

const (
	// enduranceHistory is the retention of automatic compaction. It is longer than a stage with a slow recovery,
	// because the checkers need all revisions of the stage.
	enduranceHistory = 3 * time.Minute
	profilePort      = "7600"
)

// addEnduranceFlags makes all nodes compact their history, serve profiles, and keep their leaderships on a busy
// machine.
func (c *Cluster) addEnduranceFlags() error {
	addresses, err := c.otherAddresses(profilePort)
	if err != nil {
		return err
	}
	for i, n := range c.allNodes() {
		n.PprofAddr = addresses[i]
		n.Args = append(n.Args, "--pprof", n.PprofAddr, "--auto-compaction-retention", enduranceHistory.String(),
			"--support-duration", "1s")
	}
	return nil
}
