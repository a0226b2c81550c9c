package checksum

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
)

// tape is a connection that reads given bytes, and records what is written.
type tape struct {
	net.Conn
	in  io.Reader
	out bytes.Buffer
}

func (c *tape) Read(p []byte) (int, error)  { return c.in.Read(p) }
func (c *tape) Write(p []byte) (int, error) { return c.out.Write(p) }
func (c *tape) RemoteAddr() net.Addr        { return nil }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// send returns the bytes that a client sends for the given writes.
func send(t *testing.T, writes ...string) []byte {
	raw := &tape{in: strings.NewReader(acceptance)}
	c, err := Client(raw, nil /* onDamage */)
	must(t, err)
	for _, w := range writes {
		_, err := io.WriteString(c, w)
		must(t, err)
	}
	return raw.out.Bytes()
}

func receive(t *testing.T, wire []byte) (got string, reports int, err error) {
	c, err := Server(&tape{in: bytes.NewReader(wire)}, func(net.Addr) { reports++ })
	must(t, err)
	all, err := io.ReadAll(c)
	return string(all), reports, err
}

func TestLargeWriteArrivesUnchanged(t *testing.T) {
	want := strings.Repeat("abcdefg", maxRecordBytes)
	if got, _, err := receive(t, send(t, want)); got != want || err != nil {
		t.Errorf("got %d bytes and error %v, want the %d that were sent", len(got), err, len(want))
	}
}

func TestNoChangedBitReachesReader(t *testing.T) {
	wire := send(t, "first", "second")
	for bit := 8 * len(preface+settingsHeader); bit < 8*len(wire); bit++ {
		changed := slices.Clone(wire)
		changed[bit/8] ^= 1 << (bit % 8)
		got, reports, err := receive(t, changed)
		if bit/8 < len(offer) {
			if got != "firstsecond" || err != nil {
				t.Fatalf("bit %d of the offer: got %q and error %v, want all data", bit, got, err)
			}
		} else if got != "" && got != "first" || !errors.Is(err, ErrDamaged) || reports != 1 {
			t.Fatalf("bit %d: got %q, error %v and %d reports, want ErrDamaged once", bit, got, err, reports)
		}
	}
}

func TestLostRecordIsDamage(t *testing.T) {
	wire := slices.Delete(send(t, "first", "second"), len(offer), len(offer)+headerBytes+len("first"))
	if got, _, err := receive(t, wire); got != "" || !errors.Is(err, ErrDamaged) {
		t.Errorf("got %q and error %v, want ErrDamaged", got, err)
	}
}

func TestClientWithoutOfferIsServed(t *testing.T) {
	want := preface + settingsHeader + "two settings, and more"
	if got, _, err := receive(t, []byte(want)); got != want || err != nil {
		t.Errorf("got %q and error %v, want %q", got, err, want)
	}
}

func TestOrdinaryServerIgnoresOffer(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	server := grpc.NewServer()
	healthpb.RegisterHealthServer(server, health.NewServer())
	go func() { _ = server.Serve(listener) }()
	defer server.Stop()
	dial := func(_ context.Context, address string) (net.Conn, error) {
		raw, err := net.Dial("tcp", address)
		if err != nil {
			return nil, err
		}
		return Client(raw, nil /* onDamage */)
	}
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	defer conn.Close()
	_, err = healthpb.NewHealthClient(conn).Check(t.Context(), &healthpb.HealthCheckRequest{})
	must(t, err)
}
