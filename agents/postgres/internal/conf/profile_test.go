package conf

import (
	"testing"

	"github.com/cairndb/cairn/shard/profile"
)

func TestConnectionStringListsServersWithoutVirtualIP(t *testing.T) {
	v := profile.Values{
		App:       "shop",
		Password:  "PW",
		RootsFile: "/etc/cairn/pg-ca.crt",
		Endpoints: []string{"10.0.0.1:5432", "[fd00::2]:5432"},
	}
	const want = "postgresql://shop:PW@10.0.0.1:5432,[fd00::2]:5432/shop?sslmode=verify-full" +
		"&sslrootcert=/etc/cairn/pg-ca.crt&target_session_attrs=read-write&connect_timeout=5"
	if got, err := v.Expand(Profile().Connection); err != nil || got != want {
		t.Errorf("got  %s and the error %v\nwant %s", got, err, want)
	}
}
