package keys

import (
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"

	"github.com/cairndb/cairn/internal/base"
)

// Parse converts the output of Pretty back to an engine key.
func Parse(s string) ([]byte, error) {
	if s == "(empty)" {
		return []byte{}, nil
	}
	if digits, ok := strings.CutPrefix(s, "0x"); ok {
		return hex.DecodeString(digits)
	}
	kind, rest, _ := strings.Cut(strings.TrimPrefix(s, "/"), "/")
	var k []byte
	switch kind {
	case "store":
		if b, ok := byteNamed(storeName, rest); ok {
			k = []byte{prefixStore, b}
		} else if digits, ok := strings.CutPrefix(rest, "seen/"); ok {
			if n, err := strconv.ParseUint(digits, 10, 64); err == nil {
				k = StoreSeen(base.NodeID(n))
			}
		}
	case "raft":
		k = parseRaft(rest)
	case "range":
		k = parseRange(rest)
	case "data":
		k = parseData(rest)
	}
	if k == nil || !strings.HasPrefix(s, "/") {
		return nil, fmt.Errorf(
			"invalid key %q: use a form such as /data/default/\"foo\"@17, /range/4/descriptor, /raft/4/log/123 or 0x04",
			s)
	}
	return k, nil
}

// byteNamed returns the byte whose name is s.
func byteNamed(name func(byte) string, s string) (byte, bool) {
	for b := range 256 {
		if s != "" && name(byte(b)) == s {
			return byte(b), true
		}
	}
	return 0, false
}

func parseRaft(s string) []byte {
	id, name, hasSuffix := strings.Cut(s, "/")
	n, err := strconv.ParseUint(id, 10, 64)
	if err != nil {
		return nil
	}
	r := base.RangeID(n)
	switch {
	case !hasSuffix:
		return raftKey(raftLocal, r, 0 /* spare capacity */)
	case name == "replica":
		return RaftReplicaID(r)
	case name == "discarded":
		return RaftDiscarded(r)
	case name == "shardcopy":
		return RaftShardCopy(r)
	case name == "tombstone":
		return RaftTombstone(r)
	}
	if index, ok := strings.CutPrefix(name, "log/"); ok {
		if i, err := strconv.ParseUint(index, 10, 64); err == nil {
			return RaftLogEntry(r, i)
		}
		return nil
	}
	if shard, ok := strings.CutPrefix(name, "shardcopy/"); ok {
		if i, err := strconv.ParseUint(shard, 10, 32); err == nil {
			return RaftShardPart(r, uint32(i))
		}
		return nil
	}
	if b, ok := byteNamed(localName, name); ok {
		return append(raftKey(raftLocal, r, 1 /* spare capacity */), b)
	}
	return nil
}

func parseRange(s string) []byte {
	id, name, hasSuffix := strings.Cut(s, "/")
	r, err := strconv.ParseUint(id, 10, 64)
	if err != nil {
		return nil
	}
	if !hasSuffix {
		return rangeKey(base.RangeID(r), 0 /* spare capacity */)
	}
	name, rest, more := strings.Cut(name, "/")
	b, ok := byteNamed(rangeName, name)
	switch {
	case !ok:
		return nil
	case !more:
		return append(rangeKey(base.RangeID(r), 1 /* spare capacity */), b)
	}
	return parseLease(base.RangeID(r), b, rest)
}

func parseLease(r base.RangeID, sub byte, s string) []byte {
	if sub == rangeLeaseDetached {
		group, err := strconv.ParseUint(s, 10, 8)
		if err != nil {
			return nil
		}
		return RangeLeaseDetached(r, byte(group))
	}
	digits, quoted, hasKey := strings.Cut(s, "/")
	id, err := strconv.ParseUint(digits, 16, 64)
	if err != nil || hasKey != (sub == rangeLeaseKey) {
		return nil
	}
	switch sub {
	case rangeLease, rangeLeaseAttachment:
		return leaseKey(r, sub, int64(id), 0 /* spare capacity */)
	case rangeLeaseKey:
		if key, err := strconv.Unquote(quoted); err == nil && quoted[0] == '"' {
			return RangeLeaseKey(r, int64(id), []byte(key))
		}
	}
	return nil
}

func parseData(s string) []byte {
	name, rest, hasKey := strings.Cut(s, "/")
	ks, ok := base.ParseKeyspaceID(name)
	if !ok {
		return nil
	}
	if !hasKey {
		return dataStart(nil, ks)
	}
	quoted, err := strconv.QuotedPrefix(rest)
	if err != nil || quoted[0] != '"' {
		return nil
	}
	key, err := strconv.Unquote(quoted)
	if err != nil {
		return nil
	}
	after := rest[len(quoted):]
	if after == "" {
		return DataPrefix(nil, ks, []byte(key))
	}
	at, ok := strings.CutPrefix(after, "@")
	rev, err := strconv.ParseInt(at, 10, 64)
	if !ok || err != nil || rev < 0 {
		return nil
	}
	return Data(nil, ks, []byte(key), base.Revision(rev))
}
