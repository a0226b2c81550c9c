package engine

// AwaitRows waits until the row cache has admitted the rows that were read so far.
func (p *Pebble) AwaitRows() { p.rowCache.rows.Wait() }

// OpenOnDisk is OpenPebble for a cfg.FS that wraps the operating system's, with all checks of a store on disk.
func OpenOnDisk(cfg PebbleConfig) (*Pebble, error) { return openPebble(cfg, true /* onDisk */) }
