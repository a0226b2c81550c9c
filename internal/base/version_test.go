package base

import "testing"

func TestClusterAdmitsItsVersionAndTheNext(t *testing.T) {
	for release, want := range map[string]bool{
		"1.9.0": true, "v1.9.7+build": true, "1.10.0-rc.1": true,
		"1.8.9": false, "1.11.0": false, "2.0.0": false, "0.9.0": false, "": false, "1.9": false, "1.9.0/../x": false,
	} {
		if err := ClusterVersion("1.9").CheckRelease(release); (err == nil) != want {
			t.Errorf("%q: got %v, want admitted %t", release, err, want)
		}
	}
	if got, want := ClusterVersion(""), (Version{}); got != want {
		t.Errorf("without a record: got %s, want %s", got, want)
	}
}
