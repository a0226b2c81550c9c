package valkey

// promisedMemory returns the memory that the server may come to use. A snapshot, a rewrite of the append-only file and
// each new replica need a fork, during which the kernel copies the pages that clients change.
func (i info) promisedMemory() int64 {
	bytes := int64(max(i.number("maxmemory"), i.number("used_memory")))
	return bytes + bytes/forkDivisor
}
