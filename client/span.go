package client

// Span is the key interval [Start, End).
type Span struct {
	Start string // empty: the first key of the keyspace
	End   string // empty: the end of the keyspace
}

// All returns the span of the whole keyspace.
func All() Span { return Span{} }

// Key returns the span of a single key. No key is empty, so Key("") contains none.
func Key(k string) Span { return Span{Start: k, End: k + "\x00"} }

// Prefix returns the span of all keys with prefix p.
func Prefix(p string) Span {
	end := []byte(p)
	for len(end) > 0 {
		end[len(end)-1]++
		if end[len(end)-1] != 0 {
			return Span{Start: p, End: string(end)}
		}
		end = end[:len(end)-1] // 0xff overflowed: increment the byte before it
	}
	return Span{Start: p}
}

// wire returns the span as encoded in etcd's requests, where a zero byte stands for the start or the end of the
// keyspace.
func (s Span) wire() (key, end []byte) {
	if s.End == "\x00" {
		// The span is empty, but etcd would read this End as the end of the keyspace. Send another empty span.
		return []byte{1}, []byte{1}
	}
	key, end = []byte(s.Start), []byte(s.End)
	if len(key) == 0 {
		key = []byte{0}
	}
	if len(end) == 0 {
		end = []byte{0}
	}
	return key, end
}
