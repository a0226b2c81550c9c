package standby

import (
	"net/netip"
	"strings"
	"testing"
)

func TestOnlyCertainRefusalsCount(t *testing.T) {
	app := client{User: "app", Database: "shop", Address: netip.MustParseAddr("10.1.2.3")}
	for text, want := range map[string][2]bool{ // for app, and for any client
		"host all all 10.0.0.0/255.0.0.0 md5":                           {true, true},
		"host all all 10.2.0.0/255.255.0.0 md5":                         {false, true},
		"host all all ::/:: md5":                                        {false, true},
		"host all all 127.0.0.1/255.255.255.255 md5":                    {false, false},
		"host all cairn all md5":                                        {false, false},
		"host other all all md5":                                        {false, true},
		"host sameuser +staff samenet md5":                              {true, true},
		"host shop app all reject; host all all all md5":                {false, true},
		"host all +guests all reject; host all all all md5":             {true, true},
		"hostnossl all all all reject; host all all all md5":            {true, true},
		"host all all 0.0.0.0/0.0.0.0 reject; host all all samenet md5": {false, false},
	} {
		var rules []hbaRule
		for line := range strings.SplitSeq(text, ";") {
			f := strings.Fields(line)
			address, mask, _ := strings.Cut(f[3], "/")
			rules = append(rules, hbaRule{f[0], f[1:2], f[2:3], address, mask, f[4] == "reject"})
		}
		if got := [2]bool{mayAdmit(rules, app), mayAdmit(rules, client{})}; got != want {
			t.Errorf("%s: got %v, want %v", text, got, want)
		}
	}
}
