package membership

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/dial"
)

// Dialer opens a connection to a node without waiting until it is established.
type Dialer func(address string) (*grpc.ClientConn, error)

// Dial is the Dialer of a cluster without TLS.
func Dial(address string) (*grpc.ClientConn, error) { return DialWith(address) }

// DialerWith returns the Dialer that uses the given credentials. It leaves host names to the dialer of gRPC, which the
// options may replace.
func DialerWith(creds credentials.TransportCredentials, opts ...grpc.DialOption) Dialer {
	return func(address string) (*grpc.ClientConn, error) {
		observer := &handshakeObserver{TransportCredentials: creds}
		own := []grpc.DialOption{grpc.WithTransportCredentials(observer), grpc.WithUnaryInterceptor(observer.addCause)}
		return DialWith("passthrough:///"+address, append(own, opts...)...)
	}
}

// DialWith is like Dial, with additional options, which may replace the credentials.
func DialWith(address string, opts ...grpc.DialOption) (*grpc.ClientConn, error) {
	limit := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxStatusBytes))
	return dial.Direct(address, append([]grpc.DialOption{limit}, opts...)...)
}

// uuidLen is the length of a store's uuid in bytes.
const uuidLen = 16

// CheckAddress returns an error if other nodes could not reach a node at the address.
func CheckAddress(address string) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return fmt.Errorf("invalid address %q: must have the form HOST:PORT: %w", address, err)
	}
	if host == "" {
		return fmt.Errorf("invalid address %q: missing host", address)
	}
	if ip := net.ParseIP(host); ip != nil && ip.IsUnspecified() {
		return fmt.Errorf("invalid address %q: other nodes cannot connect to an unspecified address", address)
	}
	n, err := strconv.ParseUint(port, 10, 16)
	if err != nil || n == 0 {
		return fmt.Errorf("invalid address %q: the port must be from 1 to 65535", address)
	}
	return nil
}

// CheckListenAddress returns an error unless net.Listen can parse address. It does not resolve the host.
func CheckListenAddress(address string) error {
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return err
	}
	_, err = net.LookupPort("tcp", port)
	return err
}

// identify requests the identity of the node that conn leads to.
func identify(
	ctx context.Context, conn *grpc.ClientConn, opts ...grpc.CallOption,
) (*clusterpb.IdentityResponse, error) {
	id, err := clusterpb.NewClusterClient(conn).Identity(ctx, &clusterpb.IdentityRequest{}, opts...)
	if err != nil {
		return nil, fromWire(err)
	}
	if len(id.StoreUuid) != uuidLen {
		return nil, fmt.Errorf("invalid store uuid %x in the response", id.StoreUuid)
	}
	return id, nil
}

// probe requests the identity of the node at the address.
func probe(
	ctx context.Context, dial Dialer, address string, opts ...grpc.CallOption,
) (*clusterpb.IdentityResponse, error) {
	conn, err := dial(address)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }() // no call is in flight
	return identify(ctx, conn, opts...)
}

// CheckAlone returns *Refused if another process runs this node at its former address: then one of the two runs on a
// copy of the other's store. It returns nil if nothing answers, or if this process answers, as it does when the former
// and the current address are two names of one endpoint.
func (j *Joiner) CheckAlone(ctx context.Context, former string) error {
	if former == "" || former == j.cfg.Self.Address {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, joinProbeGrace)
	defer cancel()
	id, err := probe(ctx, j.cfg.Dial, former)
	if err != nil || !bytes.Equal(id.StoreUuid, j.uuid) || id.StartId == j.cfg.Self.Start.GetId() {
		return nil
	}
	return Refusef(
		"%s is already running at %s (incarnation %d), so this store is a copy: "+
			"stop one of the two and move its store directory away; start new nodes with an empty one",
		base.NodeID(id.NodeId), former, id.Incarnation)
}
