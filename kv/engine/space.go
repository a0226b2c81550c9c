package engine

// Space describes the file system of a store, in bytes. docs/design/storage.md explains the rules.
type Space struct {
	Total    int64 // 0: unknown
	Free     int64 // available to a process without privileges
	Reserved int64 // the size of the store's reserve file
}

// IsShort reports whether so little space is left that clients should add no more data to a store of the given size.
// wasShort is the previous result.
func (s Space) IsShort(storeBytes int64, wasShort bool) bool {
	return s.Total > 0 && s.Missing(storeBytes, wasShort) > 0
}

// Missing returns how much must be freed until IsShort is false. A store needs its reserve, and as much again for the
// writes in flight and for compactions, which grow with the store. A store that was short needs a little more, so that
// its state does not change with each flush.
func (s Space) Missing(storeBytes int64, wasShort bool) int64 {
	need := s.fullReserve() + max(s.fullReserve(), storeBytes/compactionFraction)
	if wasShort {
		need += s.fullReserve() / 4
	}
	return need - s.Free - s.Reserved
}

// IsAmple reports whether writes cannot fill the file system within seconds.
func (s Space) IsAmple() bool { return s.Total == 0 || s.Free >= ampleFreeBytes }

// LogFileBytes returns the size for the files of a log: full, or less on a small file system. The space of logs is
// never given back, so they must leave most of the disk to data.
func (s Space) LogFileBytes(full int64) int64 {
	if s.Total == 0 {
		return full
	}
	return min(full, max(minMemtableBytes, s.Total/logFileFraction))
}

func (s Space) fullReserve() int64 { return min(maxReserveBytes, s.Total/reserveFraction) }

// wantedReserve returns the size to which the reserve should grow now. It never takes the last free space, which an
// operator may just have freed for the database.
func (s Space) wantedReserve() int64 {
	return max(s.Reserved, min(s.fullReserve(), s.Reserved+s.Free-s.fullReserve()/2))
}

// restartBytes is the part of the reserve that a process leaves for the next start.
func (s Space) restartBytes() int64 { return s.fullReserve() / 4 }

// essentialBytes is the space that compactions and snapshots leave to logs and flushes.
func (s Space) essentialBytes() int64 { return s.fullReserve() / 8 }
