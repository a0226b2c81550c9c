package engine

// AwaitRows waits until the row cache has admitted the rows that were read so far.
func (p *Pebble) AwaitRows() { p.rowCache.rows.Wait() }
