package membership

import (
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

// gRPC's resolver reports no address until it has also looked up the service config, a TXT record. That lookup bypasses
// /etc/hosts, and outlasts a probe if the DNS server does not answer.
func TestDialLooksUpNoServiceConfig(t *testing.T) {
	built := make(chan resolver.BuildOptions, 1)
	dns := manual.NewBuilderWithScheme("dns")
	dns.BuildCallback = func(_ resolver.Target, _ resolver.ClientConn, opts resolver.BuildOptions) { built <- opts }
	conn, err := DialWith("db1:7400", grpc.WithResolvers(dns))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	conn.Connect()
	if opts := <-built; !opts.DisableServiceConfig {
		t.Error("DisableServiceConfig = false, want true")
	}
}
