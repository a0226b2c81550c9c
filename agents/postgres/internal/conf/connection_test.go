package conf

import (
	"net/netip"
	"testing"

	"github.com/cairndb/cairn/shard"
	"github.com/cairndb/cairn/shard/supervisor"
)

func TestClientURLUsesOnlyAddressesThatClientsCanVerify(t *testing.T) {
	const (
		hosts   = "[fd00::2]:5433,db1:5433/DATABASE?"
		virtual = "10.0.0.100:5433/DATABASE"
		search  = "target_session_attrs=read-write&connect_timeout=5"
		verify  = "sslmode=verify-full&sslrootcert=pg-ca.crt"
	)
	members := []shard.Member{{Endpoint: "db1:5432"}, {Endpoint: "[fd00::2]:5432"}, {Endpoint: "o:1", Observer: true}}
	ips := map[shard.ID][]netip.Addr{1: {netip.MustParseAddr("10.0.0.100")}}
	routed := supervisor.Config{VirtualIPs: ips}
	names := []string{"read-only.example.com", "10.0.0.100"}
	for name, tc := range map[string]struct {
		config   Config
		settings Settings
		want     string
	}{
		"off":                 {Config{}, Settings{}, hosts + search},
		"serve":               {Config{}, Settings{TLS: TLSServe}, hosts + search},
		"names alone":         {Config{}, Settings{TLS: TLSOn, Names: names}, hosts + verify + "&" + search},
		"address without TLS": {Config{Config: routed}, Settings{}, virtual},
		"address in names":    {Config{Config: routed}, Settings{TLS: TLSOn, Names: names}, virtual + "?" + verify},
		"address not named":   {Config{Config: routed}, Settings{TLS: TLSOn}, hosts + verify + "&" + search},
		"own certificate": {
			Config{Config: routed, ServerCAFile: "/etc/r&d ca.crt"},
			Settings{TLS: TLSOn, Names: names, Parameters: map[string]string{"ssl_cert_file": "own.crt"}},
			hosts + "sslmode=verify-full&sslrootcert=/etc/r%26d%20ca.crt&" + search,
		},
	} {
		tc.config.Group, tc.config.Listen = "pg", "db1:5432"
		if got, want := tc.config.ClientURL(&tc.settings, 1, members), "postgresql://USER@"+tc.want; got != want {
			t.Errorf("%s:\ngot  %s\nwant %s", name, got, want)
		}
	}
}
