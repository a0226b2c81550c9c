package instrument

import (
	"errors"
	"fmt"
	"go/ast"
	"path"
	"slices"
	"strings"
)

// seams lists the methods at which the harness can make a call fail. The last result of each is an error. contract
// names a hook.Contract, so list a method only if it may really fail in all the ways of that contract.
var seams = []struct{ dir, receiver, contract, methods string }{
	{"node/router", "Router", "Read",
		"Range Page ReadTxn Descriptor Changes Now FixRevision FixKeyspace CanSplit Root OnLeader"},
	{"node/router", "Router", "Write", "Write"},
	{"node/store", "Store", "Read", "AwaitRead"},
	{"node/store", "Store", "Write", "Propose"},
	{"internal/dial", "simInterceptor", "RPC", "invoke"},
	{"internal/dial", "simInterceptor", "Stream", "open"},
	{"internal/dial", "simStream", "Stream", "receive"},
	{"transport", "clientStream", "Stream", "Send"},
	{"transport", "serverStream", "Stream", "Send Recv"},
	// The probe wraps shardkv, and must see what the database has really done.
	{"linearizability/splitprobe", "Probe", "Storage",
		"Fence Follow Lead Confirm Yield Drop Status SplitKey PrepareCut Cut"},
	{"examples/shardkv", "DB", "Storage", "Replace Discard Switch"},
	{"linearizability/raftprobe", "DB", "Storage", "Start AddLearner Promote Remove Transfer Delete Status"},
	{"kv/engine", "Pebble", "Engine", "get newIter"},
	{"kv/engine", "pebbleBatch", "Engine", "CommitNoSync CommitSync"},
}

// additions are appended to files before they are rewritten. The sources of gRPC cannot be in an overlay, so its seams
// are interceptors. The first two messages of a stream get separate names, and so are separate places, because a
// stream that breaks just after its start takes other paths than one that has run for long.
var additions = map[string]string{"internal/dial/dial.go": `
type simInterceptor struct{}
func (i simInterceptor) invoke(ctx simhook.Context, method string, req, reply any, conn *grpc.ClientConn,
	next grpc.UnaryInvoker, options ...grpc.CallOption) error {
	return next(ctx, method, req, reply, conn, options...)
}
func (i simInterceptor) open(ctx simhook.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string,
	next grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
	ctx, cancel := simhook.WithCancel(ctx)
	stream, err := next(ctx, desc, conn, method, options...)
	if err != nil {
		cancel()
		return nil, err
	}
	return &simStream{ClientStream: stream, method: method, cancel: cancel}, nil
}
type simStream struct {
	grpc.ClientStream
	method   string
	received int
	cancel   func()
	err      error
}
func (s *simStream) RecvMsg(m any) error {
	if s.err == nil {
		s.err = s.receive(s.method+[]string{" #1", " #2", ""}[min(s.received, 2)], m)
		s.received++
	}
	if s.err != nil {
		s.cancel()
	}
	return s.err
}
func (s *simStream) receive(method string, m any) error {
	return s.ClientStream.RecvMsg(m)
}
`}

// insertions add code after each occurrence of an anchor, which must occur in the file.
var insertions = []struct{ file, anchor, code string }{
	{"internal/dial/dial.go", "grpc.WithNoProxy(),",
		"grpc.WithChainUnaryInterceptor(simInterceptor{}.invoke), " +
			"grpc.WithChainStreamInterceptor(simInterceptor{}.open),"},
	{"node/store/lent.go", "r.lease.Store(c.Lease)",
		"; if simhook.OnLease != nil { var until func() int64; " +
			"if c.Lease != nil { until = func() int64 { return int64(c.Lease.Until(p)) } }; " +
			"simhook.OnLease(p, uint64(c.Range), until) }"},
	{"node/store/support.go", "c.(*supportCell).current.Store(&peerSupport{token, until, p.requester.RoundTrip(from)})",
		"; if simhook.OnSupport != nil { simhook.OnSupport(p, int64(now)) }"},
}

// openSeams applies seams and insertions.
func openSeams(packages map[string][]*source) (err error) {
	for _, seam := range seams {
		for _, method := range strings.Fields(seam.methods) {
			open := func(s *source) bool { return s.openSeam(seam.receiver, method, seam.contract) }
			if !slices.ContainsFunc(packages[seam.dir], open) {
				err = errors.Join(err, fmt.Errorf("%s has no method %s.%s: update the seams of package instrument",
					seam.dir, seam.receiver, method))
			}
		}
	}
	for _, in := range insertions {
		insert := func(s *source) bool { return s.path == in.file && s.insertAfter(in.anchor, in.code) }
		if !slices.ContainsFunc(packages[path.Dir(in.file)], insert) {
			err = errors.Join(err, fmt.Errorf("%s does not contain %q: update the insertions of package instrument",
				in.file, in.anchor))
		}
	}
	return err
}

// openSeam makes a method ask for a fault before it does anything else. It returns false if the file lacks the method.
// The method f(ctx, key) (T, error) of d then begins like this:
//
//	if fault := hook.Call(contract, name); fault != nil {
//		key := hook.Copy(key)
//		return *new(T), fault(ctx, func(ctx context.Context) { d.f(ctx, key) })
//	}
func (s *source) openSeam(receiver, method, contract string) bool {
	d := s.method(receiver, method)
	if d == nil {
		return false
	}
	arguments, edits := s.Arguments(d.Type.Params)
	name, ctx, parameter, copies, zeros := fmt.Sprintf("%q", method), "nil", "_", "", ""
	if len(arguments) > 0 && strings.HasSuffix(s.Source(d.Type.Params.List[0].Type), ".Context") {
		ctx, parameter = arguments[0], arguments[0]
	}
	for _, a := range arguments {
		if a == "method" { // of gRPC
			name = a
		} else if a != ctx {
			copies += fmt.Sprintf("%[1]s := simhook.Copy(%[1]s); ", strings.TrimSuffix(a, "..."))
		}
	}
	results := Fields(d.Type.Results)
	for _, field := range results[:len(results)-1] {
		zeros += strings.Repeat("*new("+s.Source(field.Type)+"), ", max(1, len(field.Names)))
	}
	call := fmt.Sprintf("%s.%s(%s)", d.Recv.List[0].Names[0].Name, method, strings.Join(arguments, ", "))
	code := fmt.Sprintf(" if simFault := simhook.Call(simhook.%s, %s); simFault != nil { %sreturn %s"+
		"simFault(%s, func(%s simhook.Context) { %s }) };", contract, name, copies, zeros, ctx, parameter, call)
	s.add(append(edits, s.Insert(d.Body.Lbrace+1, code))...)
	return true
}

func (s *source) method(receiver, name string) *ast.FuncDecl {
	for _, d := range s.Syntax.Decls {
		f, ok := d.(*ast.FuncDecl)
		if ok && f.Recv != nil && f.Name.Name == name && strings.Trim(s.Source(f.Recv.List[0].Type), "*") == receiver {
			return f
		}
	}
	return nil
}

// insertAfter adds code after each occurrence of an anchor, and reports whether there is one. A planted bug may have
// copied the function that contains the anchor.
func (s *source) insertAfter(anchor, code string) bool {
	parts, end := strings.SplitAfter(s.Text, anchor), 0
	for _, part := range parts[:len(parts)-1] {
		end += len(part)
		s.add(Edit{Offset: end, Text: code})
	}
	return len(parts) > 1
}
