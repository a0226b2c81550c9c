package postgres

import "sync/atomic"

// machine is what all copies on a node have in common. It knows none of them.
type machine struct {
	cfg       *Config
	settings  *liveSettings
	installed *installations
	account   *account
	diskBytes uint64 // size of the file system; set before any server starts

	copyRate    atomic.Int64 // bytes per second; 0: new clones wait
	hasCopyRate atomic.Bool  // the node has set copyRate
}

// newMachine does no I/O. The caller completes the settings, the account and diskBytes.
func newMachine(cfg Config) *machine {
	m := &machine{
		cfg:       &cfg,
		settings:  &liveSettings{},
		installed: newInstallations(programsConfig{BinDir: cfg.BinDir, Module: cfg.Module, Directory: cfg.Directory}),
		account:   &account{},
	}
	m.copyRate.Store(1 << 30)
	return m
}

// limitCopying sets the rate of the clones that start afterwards.
func (m *machine) limitCopying(bytesPerSecond int64) {
	m.copyRate.Store(bytesPerSecond)
	m.hasCopyRate.Store(true)
}

// copyLimit returns the rate of a new clone, which has to wait if that is 0. known is false until the node has set it.
func (m *machine) copyLimit() (bytesPerSecond int64, known bool) {
	known = m.hasCopyRate.Load()
	return m.copyRate.Load(), known
}
