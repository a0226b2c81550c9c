package conf

import "fmt"

// WALBudget is how much replayed WAL a standby may keep. The zero value sets no limit.
type WALBudget struct {
	Limited bool
	Bytes   uint64
	// Exceeded is set if the standby has so much more that it should not wait for the next regular checkpoint.
	Exceeded bool
}

// Limits returns the parameters that have to replace those in p.
func (b WALBudget) Limits(p map[string]string) map[string]string {
	limits := map[string]string{}
	if !b.Limited {
		return limits
	}
	if ParseWALSize(p["wal_keep_size"]) > float64(b.Bytes) {
		limits["wal_keep_size"] = fmt.Sprint(b.Bytes>>20, "MB")
	}
	forSlots := max(b.Bytes, MinKeepWALBytes) // a slot whose consumer keeps up stays valid
	if size := ParseWALSize(p["max_slot_wal_keep_size"]); size > float64(forSlots) || size < 0 && b.Exceeded {
		limits["max_slot_wal_keep_size"] = fmt.Sprint(forSlots>>20, "MB")
	}
	if b.Exceeded { // a recycled segment frees no space
		limits["wal_recycle"] = "off"
	}
	return limits
}

// ParseWALSize returns the bytes in a value of wal_keep_size or max_slot_wal_keep_size.
func ParseWALSize(value string) float64 {
	number, unit := 0.0, "MB"
	_, _ = fmt.Sscanf(value, "%f%s", &number, &unit) // the unit is optional, and PostgreSQL has checked the value
	return number * map[string]float64{"B": 1, "kB": 1 << 10, "MB": 1 << 20, "GB": 1 << 30, "TB": 1 << 40}[unit]
}
