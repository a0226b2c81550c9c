package base

// alwaysReusedCapacity is the capacity up to which slices are always reused.
const alwaysReusedCapacity = 4096

// Emptied returns the slice with length 0 for reuse. It returns nil for a large, mostly unused slice, so that the
// memory of a burst is released.
func Emptied[T any](s []T) []T {
	if cap(s) > alwaysReusedCapacity && len(s) < cap(s)/64 {
		return nil
	}
	clear(s)
	return s[:0]
}

// DropFirst returns the slice without its first n elements, or nil if none are left, to release the memory.
func DropFirst[T any](s []T, n int) []T {
	if n == len(s) {
		return nil
	}
	clear(s[:n])
	return s[n:]
}
