package server

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"

	gw "go.etcd.io/etcd/api/v3/etcdserverpb/gw"

	"github.com/cairndb/cairn/api/electionpb"
	"github.com/cairndb/cairn/api/lockpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/node/tracing"
)

// newGateway returns etcd's own gateway, generated from its protocol, which translates each JSON request into one call.
// The marshaler has etcd's settings: field names as in the .proto files, no empty fields, 64-bit integers as strings,
// keys and values in base64.
func newGateway(cfg *HTTPConfig) (http.Handler, error) {
	mux := runtime.NewServeMux(
		runtime.WithMarshalerOption(runtime.MIMEWildcard, &runtime.HTTPBodyMarshaler{
			Marshaler: &marshaler{runtime.JSONPb{
				MarshalOptions:   protojson.MarshalOptions{UseProtoNames: true},
				UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true},
			}},
		}),
		runtime.WithMetadata(cfg.keyspaceMetadata),
		runtime.WithIncomingHeaderMatcher(metadataKey),
	)
	for _, register := range []func(context.Context, *runtime.ServeMux, *grpc.ClientConn) error{
		gw.RegisterKVHandler, gw.RegisterWatchHandler, gw.RegisterLeaseHandler,
		gw.RegisterClusterHandler, gw.RegisterMaintenanceHandler,
		gw.RegisterAuthHandler, lockpb.RegisterLockHandler, electionpb.RegisterElectionHandler,
	} {
		if err := register(context.Background(), mux, cfg.Conn); err != nil {
			return nil, err
		}
	}
	return mux, nil
}

// metadataKey returns the key under which a header of a request is passed to its call, and whether the header is passed
// at all. As with etcd, the prefix Grpc-Metadata- passes any key.
func metadataKey(header string) (string, bool) {
	key, prefixed := strings.CutPrefix(strings.ToLower(header), "grpc-metadata-")
	return key, prefixed || key == base.KeyspaceHeader || key == tracing.ParentHeader
}

// marshaler is the gateway's JSON marshaler, extended to call Reject on the request body if a request is malformed. On
// a stream, the gateway itself would only log the error and stop reading.
type marshaler struct{ runtime.JSONPb }

// rejecter is a request body that can be told that a request in it is malformed.
type rejecter interface{ Reject(error) }

// NewDecoder implements runtime.Marshaler.
func (m *marshaler) NewDecoder(r io.Reader) runtime.Decoder {
	decoder := m.JSONPb.NewDecoder(r)
	if stream, ok := r.(*streamBody); ok {
		return runtime.DecoderFunc(func(v any) error {
			stream.pending = 0
			return decoder.Decode(v)
		})
	}
	body, ok := r.(rejecter)
	if !ok {
		return decoder
	}
	return runtime.DecoderFunc(func(v any) error {
		err := decoder.Decode(v)
		if err != nil && !errors.Is(err, io.EOF) {
			body.Reject(err)
		}
		return err
	})
}

// keyspaceMetadata returns the metadata that selects a keyspace, if the request arrived on a port that is bound to a
// keyspace. The client may override that choice with the header Cairn-Keyspace.
func (c *HTTPConfig) keyspaceMetadata(_ context.Context, r *http.Request) metadata.MD {
	if r.Header.Get(base.KeyspaceHeader) != "" || r.Header.Get(runtime.MetadataHeaderPrefix+base.KeyspaceHeader) != "" {
		return nil
	}
	if at, ok := r.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr); ok {
		if name := c.Keyspace(at.Port); name != "" {
			return metadata.Pairs(base.KeyspaceHeader, name)
		}
	}
	return nil
}
