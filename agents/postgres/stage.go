package postgres

// stage is the place beside a copy's present data in which a replacement builds new data.
type stage struct{ local *instance }
