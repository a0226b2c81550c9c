package server

import (
	"cmp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/histogram"
)

// callCounters counts calls by method and status code. A call costs two atomic additions; the totals are assembled only
// in CallCounts.
type callCounters struct {
	once    sync.Once
	methods map[string]*methodCounts // by full method name; read-only once set
	record  func(*clusterpb.Event)   // gets the events of slow calls
}

type methodCounts struct {
	kind    string // the value of the label grpc_type, as in go-grpc-prometheus
	started atomic.Uint64
	ended   [codes.Unauthenticated + 1]atomic.Uint64
	took    *histogram.Histogram // nil for streams, whose duration depends on the client
	slow    slowCalls

	tracedAt atomic.Int64 // Unix second of the last call that was traced without a header
}

// activeCall is a running call.
type activeCall struct {
	counts *methodCounts // nil for an unknown method
	start  time.Time
}

// CallCount holds the counts of a method's calls.
type CallCount struct {
	Service, Method string
	Kind            string // unary, client_stream, server_stream or bidi_stream
	Started         uint64
	Ended           map[codes.Code]uint64 // without zero counts
	Took            histogram.Totals      // of unary calls
}

// Traffic returns the bytes of messages from and to clients since the start.
func (s *Server) Traffic() (received, sent uint64) {
	return s.traffic.received.Load(), s.traffic.sent.Load()
}

// registerMethods determines the methods to count. Others are ignored, so that made-up names use no memory.
func (c *callCounters) registerMethods(s *grpc.Server) {
	c.once.Do(func() {
		c.methods = make(map[string]*methodCounts)
		for service, info := range s.GetServiceInfo() {
			for _, m := range info.Methods {
				entry := &methodCounts{
					kind: kindOf(m),
					slow: slowCalls{method: "/" + service + "/" + m.Name, record: c.record},
				}
				if entry.kind == unaryKind {
					entry.took = &histogram.Histogram{}
				}
				c.methods["/"+service+"/"+m.Name] = entry
			}
		}
	})
}

func kindOf(m grpc.MethodInfo) string {
	switch {
	case m.IsClientStream && m.IsServerStream:
		return "bidi_stream"
	case m.IsClientStream:
		return "client_stream"
	case m.IsServerStream:
		return "server_stream"
	}
	return unaryKind
}

const unaryKind = "unary"

// start counts the start of a call.
func (c *callCounters) start(method string) activeCall {
	m := c.methods[method]
	if m == nil {
		return activeCall{}
	}
	m.started.Add(1)
	return activeCall{m, time.Now()}
}

// end counts the status code and the duration of the call.
func (c activeCall) end(err error) {
	m := c.counts
	if m == nil {
		return
	}
	if m.took != nil {
		took := time.Since(c.start)
		m.took.Record(took)
		if took >= slowCallThreshold {
			m.slow.add(took, err)
		}
	}
	code := codes.OK
	if err != nil {
		code = status.Code(err)
	}
	if int(code) >= len(m.ended) {
		code = codes.Unknown
	}
	m.ended[code].Add(1)
}

// CallCounts returns the counts since the start, for all methods that were called.
func (s *Server) CallCounts() (out []CallCount) {
	s.counts.registerMethods(s.Server)
	for full, m := range s.counts.methods {
		n := m.started.Load()
		if n == 0 {
			continue
		}
		service, method, _ := strings.Cut(strings.TrimPrefix(full, "/"), "/")
		c := CallCount{Service: service, Method: method, Kind: m.kind, Started: n, Ended: make(map[codes.Code]uint64)}
		for code := range m.ended {
			if n := m.ended[code].Load(); n > 0 {
				c.Ended[codes.Code(code)] = n
			}
		}
		if m.took != nil {
			c.Took = m.took.Totals()
		}
		out = append(out, c)
	}
	slices.SortFunc(out, func(a, b CallCount) int {
		return cmp.Or(strings.Compare(a.Service, b.Service), strings.Compare(a.Method, b.Method))
	})
	return out
}
