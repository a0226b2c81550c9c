package apply_test

import (
	"encoding/binary"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/kvpb"
	"github.com/cairndb/cairn/kv/engine"
	"github.com/cairndb/cairn/kv/eval"
	"github.com/cairndb/cairn/kv/keys"
	"github.com/cairndb/cairn/meta/apply"
)

// leaseAt returns the id of the lease whose anchor key is home, which has eight bytes.
func leaseAt(home string) int64 { return int64(binary.BigEndian.Uint64([]byte(home))) }

func leasePut(t fataler, key, value string, lease int64, keep bool) *kvpb.Command {
	return &kvpb.Command{NowMicros: 1000, Body: &kvpb.Command_Put{Put: marshal(t, &pb.PutRequest{
		Key: []byte(key), Value: []byte(value), Lease: lease, IgnoreLease: keep,
	})}}
}

func leaseGrant(id, ttl int64) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body:      &kvpb.Command_LeaseGrant{LeaseGrant: &kvpb.LeaseGrant{Id: id, Ttl: ttl}},
	}
}

func leaseRevoke(c *kvpb.LeaseRevoke) *kvpb.Command {
	return &kvpb.Command{NowMicros: 1000, Body: &kvpb.Command_LeaseRevoke{LeaseRevoke: c}}
}

func leaseAddSpan(id int64, s *kvpb.LeaseSpan) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body:      &kvpb.Command_LeaseAddSpan{LeaseAddSpan: &kvpb.LeaseAddSpan{Id: id, Span: s}},
	}
}

func leaseAttach(c *kvpb.LeaseAttach) *kvpb.Command {
	return &kvpb.Command{NowMicros: 1000, Body: &kvpb.Command_LeaseAttach{LeaseAttach: c}}
}

func leaseDetach(key string, id, granted int64) *kvpb.Command {
	return &kvpb.Command{
		NowMicros: 1000,
		Body: &kvpb.Command_LeaseDetach{
			LeaseDetach: &kvpb.LeaseDetach{Key: []byte(key), Id: id, GrantedRevision: granted},
		},
	}
}

// parseLease parses a lease command. A lease is named by its anchor key, and a dot stands for no bound.
//
//	grant LEASE TTL
//	revoke LEASE [begin | GRANT [DETACHED_START DETACHED_END]]
//	add-span LEASE START END
//	attach KEY LEASE GRANT OBSERVED_REVISION START END
//	detach KEY LEASE GRANT
//	put-leased KEY VALUE LEASE
//	put-kept KEY VALUE  (keeps the lease of the key)
func parseLease(t *testing.T, verb, arg string) *kvpb.Command {
	args := strings.Fields(arg)
	bound := func(i int) []byte { return []byte(strings.Trim(args[i], ".")) }
	switch verb {
	case "grant":
		return leaseGrant(leaseAt(args[0]), number(t, args[1]))
	case "grant-0":
		return leaseGrant(0, 10)
	case "revoke":
		c := &kvpb.LeaseRevoke{Id: leaseAt(args[0])}
		switch {
		case len(args) == 4:
			c.Detached = []*kvpb.LeaseSpan{{Start: bound(2), End: bound(3)}}
			fallthrough
		case len(args) == 2 && args[1] != "begin":
			c.GrantedRevision = number(t, args[1])
		case len(args) == 2:
			c.Begin = true
		}
		return leaseRevoke(c)
	case "add-span":
		return leaseAddSpan(leaseAt(args[0]), &kvpb.LeaseSpan{Start: bound(1), End: bound(2)})
	case "attach":
		return leaseAttach(&kvpb.LeaseAttach{
			Key:              []byte(args[0]),
			Id:               leaseAt(args[1]),
			GrantedRevision:  number(t, args[2]),
			ObservedRevision: number(t, args[3]),
			Span:             &kvpb.LeaseSpan{Start: bound(4), End: bound(5)},
		})
	case "detach":
		return leaseDetach(args[0], leaseAt(args[1]), number(t, args[2]))
	case "put-leased":
		return leasePut(t, args[0], args[1], leaseAt(args[2]), false)
	case "put-kept":
		return leasePut(t, args[0], args[1], 0, true)
	}
	return nil
}

func printLease(b *strings.Builder, m proto.Message) {
	switch r := m.(type) {
	case *kvpb.LeaseGrantResponse:
		fmt.Fprintf(b, "granted %s, at %d\n", formatLease(r.Lease), r.Revision)
	case *kvpb.LeaseRevokeResponse:
		fmt.Fprintf(b, "ended %v, %d deleted at %d: %s\n", r.Ended, r.Deleted, r.Revision, formatLease(r.Lease))
	case *kvpb.LeaseAddSpanResponse:
		fmt.Fprintf(b, "span added: %s\n", formatLease(r.Lease))
	case *kvpb.LeaseAttachResponse:
		fmt.Fprintf(b, "attached %v\n", r.Attached)
	case *kvpb.LeaseDetachResponse:
		fmt.Fprintf(b, "detached from %s, %d deleted at %d\n",
			formatSpans([]*kvpb.LeaseSpan{r.Span}), r.Deleted, r.Revision)
	}
}

func printLeases(b *strings.Builder, out *apply.Result) {
	for _, c := range out.Leases {
		gone := ""
		if c.Removed {
			gone = " removed"
		}
		fmt.Fprintf(b, "lease %s%s\n", formatLease(c.Lease), gone)
	}
	if out.LeasesMoved {
		b.WriteString("leases have moved\n")
	}
}

func formatLease(rec *kvpb.LeaseRecord) string {
	s := fmt.Sprintf("%s grant %d ttl %d", eval.LeaseAnchor(rec.Id), rec.GrantedRevision, rec.Ttl)
	if rec.Ending {
		s += " ending"
	}
	if len(rec.Spans) > 0 {
		s += " in " + formatSpans(rec.Spans)
	}
	return s
}

func formatSpans(spans []*kvpb.LeaseSpan) string {
	out := make([]string, len(spans))
	for i, s := range spans {
		out[i] = fmt.Sprintf("[%s, %s)", s.Start, s.End)
	}
	return strings.Join(out, " ")
}

// leases prints the lease state of a range.
func leases(t fataler, r engine.Reader, id base.RangeID) string {
	t.Helper()
	var b strings.Builder
	all, next, err := eval.ReadLeases(r, id, 0, 1000)
	must(t, err)
	if next != 0 {
		t.Fatalf("got more than %d leases", len(all))
	}
	for _, rec := range all {
		fmt.Fprintf(&b, "lease %s\n", formatLease(rec))
	}
	for _, span := range []keys.Span{
		keys.RangeLeaseAttachmentSpan(id),
		keys.RangeLeaseKeysSpan(id),
		keys.RangeLeaseDetachedSpan(id),
		{Start: keys.RangeLeaseGrants(id), End: append(keys.RangeLeaseGrants(id), 0)},
	} {
		it, err := r.NewIter(engine.IterOptions{Lower: span.Start, Upper: span.End})
		must(t, err)
		for ok := it.First(); ok; ok = it.Next() {
			v, err := it.Value()
			must(t, err)
			lease, key, named := keys.LeaseOf(it.Key())
			guest := &kvpb.LeaseAttachment{}
			switch {
			case named && len(key) > 0:
				fmt.Fprintf(&b, "%s holds %s\n", eval.LeaseAnchor(lease), key)
			case named:
				must(t, proto.Unmarshal(v, guest))
				fmt.Fprintf(&b, "attachment %s grant %d in %s\n",
					eval.LeaseAnchor(lease), guest.GrantedRevision, formatSpans(guest.Spans))
			default:
				fmt.Fprintf(&b, "%s = %d\n", strings.TrimPrefix(keys.Pretty(it.Key()), fmt.Sprintf("/range/%d/", id)),
					binary.BigEndian.Uint64(v))
			}
		}
		must(t, it.Error())
		must(t, it.Close())
	}
	return b.String()
}
