package authz

import (
	"bytes"
	"os"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/platform"
)

// A node saves the realms of the keyspaces, so that it can serve keys if `sys` has no quorum when it starts. The file
// exists even if there are none, which tells a cluster without users from one whose users the node does not know.

func (s *Store) realmsFile() string { return s.cfg.RolesFile + "-of-keyspaces" }

// saveRealms writes the realms that the guard enforces. It omits the passwords, which belong only in `sys`.
func (s *Store) saveRealms() error {
	var out bytes.Buffer
	for ks, r := range s.cfg.Guard.rules.Load().realms {
		if ks == Cluster {
			continue
		}
		public := proto.CloneOf(r.Realm)
		for _, u := range public.Users {
			u.Password = nil
		}
		if _, err := protodelim.MarshalTo(&out, public); err != nil {
			return err
		}
	}
	return platform.WriteFile(s.realmsFile(), out.Bytes(), 0o600)
}

// loadRealms reads the file that saveRealms has written.
func loadRealms(path string) (realms []*clusterpb.Realm, _ error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for in := bytes.NewReader(raw); in.Len() > 0; {
		r := &clusterpb.Realm{}
		if err := protodelim.UnmarshalFrom(in, r); err != nil {
			return nil, err
		}
		realms = append(realms, r)
	}
	return realms, nil
}
