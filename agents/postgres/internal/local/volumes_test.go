package local

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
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
					t.Fatalf("the copy got no stamp: %v", in.Status().Health.Warnings)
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

			v := volumesOf(in.server)[0]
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
	if err := unix.Setxattr(location, stampAttribute, []byte("0"), 0 /* flags */); err != nil {
		t.Skip("SKIPPED: needs a TMPDIR with extended attributes:", err)
	}
	v := volumesOf(in.server)[0]
	stampAndDrop := func() {
		t.Helper()
		must(t, in.stampVolumes())
		must(t, exec.Command("find", dir, "-name", volumeStampPrefix+"*", "-delete").Run())
	}
	for range 2 { // the second round continues from the attribute
		stampAndDrop()
		must(t, in.checkVolumes())
	}

	recorded, err := v.record.read()
	must(t, err)
	must(t, v.record.write(recorded+1))
	if in.checkVolumes() == nil {
		t.Error("an image from right after an earlier drop was accepted")
	}
	must(t, v.record.write(recorded))
	must(t, os.Remove(database))
	if in.checkVolumes() == nil {
		t.Error("a tablespace whose files were deleted was accepted")
	}
}
