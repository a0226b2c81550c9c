package keys_test

import (
	"bytes"
	"testing"

	"github.com/cockroachdb/datadriven"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/kv/keys"
)

func FuzzDataKey(f *testing.F) {
	f.Add(uint64(4), []byte("foo"), uint64(17), []byte("foo\x00"), uint64(3))
	f.Add(uint64(1<<63), []byte{0, 0xFF, 0, 1}, uint64(1), []byte{0}, uint64(2))
	f.Fuzz(func(t *testing.T, ks uint64, a []byte, ra uint64, b []byte, rb uint64) {
		ks, ra, rb = ks>>1, ra>>1, rb>>1
		ka := keys.Data(nil, base.KeyspaceID(ks), a, base.Revision(ra))
		kb := keys.Data(nil, base.KeyspaceID(ks), b, base.Revision(rb))
		gotKS, got, rev, ok := keys.DecodeData(nil, ka)
		if !ok || uint64(gotKS) != ks || !bytes.Equal(got, a) || uint64(rev) != ra {
			t.Fatalf("%q@%d: DecodeData returned %q@%d, %v", a, ra, got, rev, ok)
		}
		want := bytes.Compare(a, b)
		if want == 0 && ra != rb {
			want = 1
			if ra > rb {
				want = -1 // the newest version sorts first
			}
		}
		if got := bytes.Compare(ka, kb); got != want {
			t.Fatalf("Compare(%q@%d, %q@%d): got %d, want %d", a, ra, b, rb, got, want)
		}
		p := keys.DataPrefix(nil, base.KeyspaceID(ks), a)
		if n := keys.Split(ka); !bytes.Equal(ka[:n], p) || keys.Split(p) != len(p) {
			t.Fatalf("prefix of the key for %q: got %x of %x", a, ka[:n], ka)
		}
		s := keys.DataSpan(base.KeyspaceID(ks), a, nil)
		if bytes.Compare(s.Start, ka) > 0 || bytes.Compare(s.End, ka) <= 0 {
			t.Fatalf("the span from %q does not contain that key", a)
		}
		if len(b) > 0 {
			s = keys.DataSpan(base.KeyspaceID(ks), nil, b)
			if in := bytes.Compare(ka, s.End) < 0; in != (bytes.Compare(a, b) < 0) {
				t.Fatalf("the span up to %q contains %q: got %v", b, a, in)
			}
		}
	})
}

// FuzzArbitraryKeys: all functions accept arbitrary bytes.
func FuzzArbitraryKeys(f *testing.F) {
	for _, k := range named() {
		f.Add(k)
	}
	f.Add([]byte{4})
	for kind := range byte(8) { // the top bits of a keyspace ID hold its kind
		f.Add([]byte{4, kind << 5, 0, 0, 0, 0, 0, 0, 9})
	}
	// An escape sequence that is never written.
	f.Add([]byte("\x04\x00\x00\x00\x00\x00\x00\x00\x04a\x00\x00\x01\x00\x01b"))
	f.Fuzz(func(t *testing.T, k []byte) {
		if n := keys.Split(k); n < 0 || n > len(k) {
			t.Fatalf("Split(%x): got %d", k, n)
		}
		if keys.Pretty(k) == "" {
			t.Fatalf("Pretty(%x): got an empty string", k)
		}
		if p := k[:keys.Split(k)]; keys.Split(p) != len(p) ||
			keys.EndsAtPrefix(p) != (keys.Split(append(p[:len(p):len(p)], 7)) == len(p)) {
			t.Fatalf("key %x has the inconsistent prefix %x", k, p)
		}
		if ks, key, rev, ok := keys.DecodeData(nil, k); ok && !bytes.Equal(keys.Data(nil, ks, key, rev), k) {
			t.Fatalf("data key %x was accepted, but encodes differently", k)
		}
		if r, i, ok := keys.DecodeRaftLogEntry(k); ok && !bytes.Equal(keys.RaftLogEntry(r, i), k) {
			t.Fatalf("Raft log key %x was accepted, but encodes differently", k)
		}
	})
}

// named has one key of each kind.
func named() map[string][]byte {
	return map[string][]byte{
		"identity":         keys.StoreIdentity(),
		"incarnation":      keys.StoreIncarnation(),
		"address-book":     keys.StoreAddressBook(),
		"consent":          keys.StoreConsent(),
		"hard-state":       keys.RaftHardState(4),
		"truncated":        keys.RaftTruncated(4),
		"compacted":        keys.RaftCompacted(4),
		"entry":            keys.RaftLogEntry(4, 123),
		"log":              keys.RaftLogSpan(4).Start,
		"replica":          keys.RaftReplicaID(4),
		"tombstone":        keys.RaftTombstone(4),
		"last-commit":      keys.RaftLastCommit(4),
		"shard-part":       keys.RaftShardPart(4, 17),
		"shard-copy":       keys.RaftShardCopy(4),
		"raft":             keys.UnreplicatedSpan(4).Start,
		"applied":          keys.RangeApplied(4),
		"bulk-deletes":     keys.RangeBulkDeletes(4),
		"counters":         keys.RangeCounters(4),
		"descriptor":       keys.RangeDescriptor(4),
		"range":            keys.RangeLocalSpan(4).Start,
		"range-end":        keys.RangeLocalSpan(4).End,
		"lease":            keys.RangeLease(4, 0x1234),
		"negative-lease":   keys.RangeLease(4, -1),
		"lease-attachment": keys.RangeLeaseAttachment(4, 0x1234),
		"lease-key":        keys.RangeLeaseKey(4, 0x1234, []byte("foo")),
		"lease-keys":       keys.RangeLeaseKeySpan(4, 0x1234, nil).Start,
		"lease-keys-end":   keys.RangeLeaseKeySpan(4, 0x1234, nil).End,
		"leases":           keys.RangeLeaseSpan(4, 0).Start,
		"leases-end":       keys.RangeLeaseSpan(4, 0).End,
		"lease-detached":   keys.RangeLeaseDetached(4, 7),
		"lease-grants":     keys.RangeLeaseGrants(4),
		"data":             keys.Data(nil, base.KeyspaceDefault, []byte("a\x00b"), 17),
		"prefix":           keys.DataPrefix(nil, 9, []byte("foo")),
		"binary":           keys.Data(nil, base.KeyspaceSys, []byte("\xff\"/@\n"), 0),
		"keyspace":         keys.KeyspaceSpan(base.KeyspaceMeta).Start,
		"keyspace-end":     keys.KeyspaceSpan(base.KeyspaceMeta).End,
		"no-revision":      append(keys.DataPrefix(nil, 4, []byte("a")), make([]byte, 8)...),
		"unknown":          {9, 1},
		"empty":            {},
	}
}

func TestPretty(t *testing.T) {
	all := named()
	asked := map[string]bool{}
	datadriven.RunTest(t, "testdata/pretty", func(t *testing.T, d *datadriven.TestData) string {
		asked[d.CmdArgs[0].Key] = true
		k, ok := all[d.CmdArgs[0].Key]
		if !ok {
			d.Fatalf(t, "unknown key")
		}
		return keys.Pretty(k) + "\n"
	})
	for name := range all {
		if !asked[name] {
			t.Errorf("testdata/pretty does not contain %s", name)
		}
	}
}

// TestSpansContainKeysOfTheirRange: each key of a range is in its span, and in no span of another range. The tombstone
// and replica ID are outside the span that is deleted with the replica.
func TestSpansContainKeysOfTheirRange(t *testing.T) {
	in := func(s keys.Span, k []byte) bool { return bytes.Compare(k, s.Start) >= 0 && bytes.Compare(k, s.End) < 0 }
	for _, r := range []base.RangeID{1, 255, 256, 1<<64 - 2} {
		for _, k := range [][]byte{
			keys.RaftHardState(r), keys.RaftTruncated(r), keys.RaftCompacted(r),
			keys.RaftLogEntry(r, 1), keys.RaftLogEntry(r, 1<<64-1),
		} {
			if !in(keys.UnreplicatedSpan(r), k) || in(keys.UnreplicatedSpan(r+1), k) ||
				in(keys.UnreplicatedSpan(r-1), k) {
				t.Errorf("%s is in the wrong unreplicated span", keys.Pretty(k))
			}
		}
		if in(keys.UnreplicatedSpan(r), keys.RaftTombstone(r)) || in(keys.UnreplicatedSpan(r), keys.RaftReplicaID(r)) {
			t.Errorf("r%d: the unreplicated span contains the tombstone or the replica ID", r)
		}
		if !in(keys.RaftReplicaIDSpan(), keys.RaftReplicaID(r)) || in(keys.RaftLogSpan(r), keys.RaftHardState(r)) {
			t.Errorf("r%d: replica ID not in its span, or hard state in the log span", r)
		}
		for _, k := range [][]byte{
			keys.RangeApplied(r), keys.RangeCounters(r), keys.RangeDescriptor(r), keys.RangeLease(r, -1),
			keys.RangeLeaseAttachment(r, 1), keys.RangeLeaseKey(r, -1,
				[]byte("\xff")), keys.RangeLeaseDetached(r, 255), keys.RangeLeaseGrants(r),
		} {
			if !in(keys.RangeLocalSpan(r), k) || in(keys.RangeLocalSpan(r+1), k) {
				t.Errorf("%s is in the wrong local span", keys.Pretty(k))
			}
		}
	}
}

// TestLeaseKeysAreInTheirSpans: LeaseOf decodes the keys of leases, and each key is only in its own span.
func TestLeaseKeysAreInTheirSpans(t *testing.T) {
	in := func(s keys.Span, k []byte) bool { return bytes.Compare(k, s.Start) >= 0 && bytes.Compare(k, s.End) < 0 }
	for _, id := range []int64{1, 255, 1 << 40, 1<<63 - 1, -1 << 63, -1} {
		for _, key := range []string{"", "a", "\xff\xff", "\x00"} {
			k := keys.RangeLeaseKey(4, id, []byte(key))
			if got, user, ok := keys.LeaseOf(k); !ok || got != id || string(user) != key {
				t.Errorf("LeaseOf: got lease %x, key %q; want %x, %q", got, user, id, key)
			}
			if !in(keys.RangeLeaseKeySpan(4, id, nil), k) || in(keys.RangeLeaseKeySpan(4, id+1, nil), k) ||
				!in(keys.RangeLeaseKeysSpan(4), k) || in(keys.RangeLeaseAttachmentSpan(4), k) ||
				in(keys.RangeLeaseSpan(4, 0), k) {
				t.Errorf("%s is in the wrong span", keys.Pretty(k))
			}
		}
		for _, k := range [][]byte{keys.RangeLease(4, id), keys.RangeLeaseAttachment(4, id)} {
			if got, _, ok := keys.LeaseOf(k); !ok || got != id {
				t.Errorf("LeaseOf: got lease %x, want %x", got, id)
			}
			if in(keys.RangeLeaseSpan(4, 0), k) == in(keys.RangeLeaseAttachmentSpan(4), k) ||
				in(keys.RangeLeaseKeysSpan(4), k) || in(keys.RangeLeaseDetachedSpan(4), k) {
				t.Errorf("%s is in the wrong span", keys.Pretty(k))
			}
		}
	}
	for _, k := range [][]byte{
		keys.RangeLeaseDetached(4, 1), keys.RangeLeaseGrants(4),
		append(keys.RangeLease(4, 1), 0), keys.RangeLeaseSpan(4, 1).End, {3},
	} {
		if id, _, ok := keys.LeaseOf(k); ok {
			t.Errorf("LeaseOf(%s): got lease %x, want none", keys.Pretty(k), id)
		}
	}
}
