//go:build servers

package postgres_test

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"
)

func TestShardRecoverContinuesFromObserver(t *testing.T) {
	c := startWithWitness(t)
	observer := c.add()
	observer.Flags = []string{"--locality", "use=reports"}
	c.Cairn("policy", "set", "--keyspace", "pg", "constraints=-use=reports")
	observer.start()
	c.AwaitOutput("policy set --keyspace pg observers=1 observer_constraints=+use=reports")
	c.Await("the observer", func() error { return observer.check("/observer") })
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	standby.Kill()
	primary.exec("insert into t values ('b')")
	primary.exec("insert into t values ('c')")
	observer.awaitValue(selectRows, "a,b,c")
	primary.Kill()
	c.Must(os.RemoveAll(primary.Path("pg/0/data")))
	primary.start()
	standby.start()

	c.AwaitOutput("shard recover pg/0 --accept-data-loss")
	standby.awaitValue(selectRows, "a,b,c")
	primary.awaitValue(selectRows, "a,b,c")
	c.Await("the observer to return to its role", func() error { return observer.check("/observer") })
	observer.awaitValue(selectRows, "a,b,c")
}

//test:ci
func TestRebuildKeepsDataUntilItIsDeleted(t *testing.T) {
	c := startWithWitness(t)
	primary, standby := c.awaitPair()
	primary.exec("insert into t values ('a')")
	standby.awaitValue(selectRows, "a")
	standby.Write("pg/0/data/damage", "")

	c.AwaitOutput("shard rebuild pg --wait --node "+standby.Name, "has been rebuilt")
	if _, err := os.Stat(standby.Path("pg/0/data/damage")); err == nil {
		t.Error("the standby still has its former files")
	}
	primary.exec("insert into t values ('b')")
	primary, standby = c.awaitPair()
	primary.Kill()
	c.Await("a primary", func() error { return standby.check("/primary") })
	standby.awaitValue(selectRows, "a,b")
	primary.start()

	c.AwaitOutput("shard kept ls", standby.Name, "pg/0-data-")
	name := regexp.MustCompile(`pg/0-data-\d+`).FindString(c.Cairn("shard", "kept", "ls"))
	kept, _ := filepath.Glob(standby.Path("pg/0/data.cairn-kept-*/damage"))
	if len(kept) != 1 {
		t.Fatalf("got the kept files %v, want one", kept)
	}
	c.Cairn("shard", "kept", "rm", name, "--node", standby.Name)
	if _, err := os.Stat(filepath.Dir(kept[0])); err == nil {
		t.Errorf("%s was not deleted", filepath.Dir(kept[0]))
	}
}
