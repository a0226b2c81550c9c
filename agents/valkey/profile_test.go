package valkey

import (
	"fmt"
	"testing"

	"github.com/cairndb/cairn/shard/profile"
)

func TestConnectionStringUsesVirtualIPOrSentinels(t *testing.T) {
	sentinels := map[string][]string{"sentinel": {"10.0.0.1:26379", "[fd00::2]:26379"}}
	for primary, want := range map[string]string{
		"":              "rediss-sentinel://shop:PW@10.0.0.1:26379,[fd00::2]:26379#valkey",
		"10.0.0.9:6379": "rediss://shop:PW@10.0.0.9:6379",
	} {
		v := profile.Values{App: "shop", Password: "PW", Primary: primary, Addresses: sentinels}
		if got, err := v.Expand(Profile().Connection); err != nil || got != want {
			t.Errorf("got  %s and the error %v\nwant %s", got, err, want)
		}
	}
}

func TestClientsOfShardsGetSeedsAndValkeyCLIGetsServer(t *testing.T) {
	v := profile.Values{App: "shop", Shards: 12, RootsFile: "ca.crt", Leader: "10.0.0.2:6379"}
	v.Addresses = map[string][]string{"sentinel": {"10.0.0.1:26379", "10.0.0.2:26379"}}
	const want = `rediss://shop@10.0.0.1:26379,10.0.0.2:26379
valkey-cli -c --cacert 'ca.crt' --no-auth-warning -u rediss://shop@10.0.0.2:6379`
	if got, err := v.Expand(Profile().Connection + "\n" + Profile().Client); err != nil || got != want {
		t.Errorf("got  %s and the error %v\nwant %s", got, err, want)
	}
}

func TestOldServersAreRefused(t *testing.T) {
	for banner, want := range map[string]string{
		"Valkey server v=9.1.0 sha=00000000:1 malloc=libc": "<nil>",
		"Valkey server v=10.0.0-rc1 sha=00000000:1":        "<nil>",
		"Valkey server v=9.0.3 sha=00000000:1":             "this machine has 9.0.3",
		"Valkey server v=8.1.1 sha=00000000:1":             "this machine has 8.1.1",
		"Redis server v=9.0.0 sha=00000000:1":              "valkey-server reports no version of Valkey",
	} {
		if got := fmt.Sprint(checkBanner(banner, minClusterMinorVersion)); got != want {
			t.Errorf("%s: got %s, want %s", banner, got, want)
		}
	}
}
