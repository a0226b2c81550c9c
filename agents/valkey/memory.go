package valkey

// promisedMemory returns the memory that the server may come to use. A snapshot, a rewrite of the append-only file and
// each new replica need a fork, during which the kernel copies the pages that clients change.
func (i info) promisedMemory() int64 {
	bytes := int64(max(i.number("maxmemory"), i.number("used_memory")))
	return bytes + bytes/forkDivisor
}

// countedMemory returns the memory that the server compares with maxmemory.
func (i info) countedMemory() uint64 {
	return i.number("used_memory") - min(i.number("used_memory"), i.number("mem_not_counted_for_evict"))
}

// refusedForMemory returns the number of commands that have failed with OOM, from the section errorstats.
func (i info) refusedForMemory() uint64 { return parsePairs(i["errorstat_OOM"]).number("count") }
