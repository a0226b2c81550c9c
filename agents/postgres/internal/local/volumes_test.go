package local

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestServerDoesNotStartOnVolumeOfAnotherAge(t *testing.T) {
	for name, link := range map[string]string{"wal": "pg_wal", "tablespace": "pg_tblspc/16384"} {
		t.Run(name, func(t *testing.T) {
			in, _ := stampedCopy(t)
			volume := filepath.Join(t.TempDir(), "volume")
			must(t, os.MkdirAll(filepath.Join(volume, in.server.VersionDir()), 0o700))
			must(t, os.Mkdir(in.server.Path("pg_tblspc"), 0o700))
			must(t, os.Symlink(volume, in.server.Path(link)))
			advance := func() {
				t.Helper()
				in.MarkActive()
				if in.AdvanceStamp() == 0 {
					t.Fatalf("the copy got no stamp: %v", in.Status().Conditions)
				}
			}
			wantRefusal := func(text string) {
				t.Helper()
				in.MarkActive()
				if in.AdvanceStamp() != 0 {
					t.Error("the stamp has advanced")
				}
				if err := in.checkVolumes(); err == nil || !strings.Contains(err.Error(), text) {
					t.Errorf("got the error %v, want %q in it", err, text)
				}
			}
			must(t, in.checkVolumes()) // version 0.4 has left no stamp there
			must(t, exec.Command("cp", "-a", volume, volume+".unstamped").Run())
			advance()
			must(t, exec.Command("cp", "-a", volume, volume+".snapshot").Run())
			advance()
			must(t, in.checkVolumes())

			must(t, os.Rename(volume, volume+".current"))
			wantRefusal("is missing")
			must(t, os.Rename(volume+".snapshot", volume))
			wantRefusal("does not match the data directory")
			must(t, os.RemoveAll(volume))
			must(t, os.Rename(volume+".unstamped", volume))
			wantRefusal("does not match the data directory")
			must(t, os.RemoveAll(volume))
			must(t, os.Rename(volume+".current", volume))
			must(t, in.checkVolumes())

			v := in.volumes()[0]
			stamps, err := v.read()
			must(t, err)
			must(t, v.write(stamps.present, stamps.present+1)) // the agent crashes right after this step
			must(t, in.checkVolumes())
			advance()

			// A rewind removes the stamp and its record. Then the data directory returns from before that rewind.
			stamps, err = v.read()
			must(t, err)
			must(t, exec.Command("find", v.dir, "-name", volumeStampPrefix+"*", "-delete").Run())
			must(t, os.Remove(string(v.record)))
			advance()
			must(t, v.record.write(stamps.recorded))
			wantRefusal("as if one of them was restored")
		})
	}
}

func TestServerStartsAfterFailedDropOfTablespace(t *testing.T) {
	in, _ := stampedCopy(t)
	location := t.TempDir()
	dir := filepath.Join(location, in.server.VersionDir())
	database := filepath.Join(dir, "5")
	must(t, os.MkdirAll(database, 0o700))
	must(t, os.Mkdir(in.server.Path("pg_tblspc"), 0o700))
	must(t, os.Symlink(location, in.server.Path("pg_tblspc/16384")))
	removeStamp := func() {
		t.Helper()
		must(t, exec.Command("find", dir, "-name", volumeStampPrefix+"*", "-delete").Run())
	}
	failToDrop := func() {
		t.Helper()
		must(t, os.WriteFile(in.server.Path("pg_replslot/cairn-stamp-16384.drop"), nil, 0o600)) // as the module does
		removeStamp()
	}
	wantRefusal := func(volume string) {
		t.Helper()
		if in.checkVolumes() == nil {
			t.Errorf("%s was accepted, want a refusal", volume)
		}
	}
	must(t, in.stampVolumes())
	v := in.volumes()[0]
	first, err := v.read()
	must(t, err)

	failToDrop()
	must(t, in.checkVolumes())
	must(t, in.checkVolumes()) // the server has crashed again
	must(t, in.stampVolumes())

	failToDrop()
	must(t, v.write(0, first.present))
	wantRefusal("an image with an older stamp")

	failToDrop()
	must(t, os.Remove(database))
	wantRefusal("a tablespace whose files were deleted")
	must(t, os.Mkdir(database, 0o700))

	must(t, in.stampVolumes())
	must(t, in.checkVolumes())
	removeStamp()
	wantRefusal("an image without a stamp, after a start with the new stamp,")

	// A standby replays a drop without a marker, and stops at the temporary files of a query.
	must(t, os.Mkdir(filepath.Join(dir, "pgsql_tmp"), 0o700))
	must(t, os.WriteFile(filepath.Join(dir, "pgsql_tmp", "pgsql_tmp7.0"), []byte("rows"), 0o600))
	must(t, in.checkVolumes())
	must(t, os.WriteFile(filepath.Join(database, "16385"), []byte("page"), 0o600))
	wantRefusal("an image with tables and temporary files, but without a stamp,")
}
