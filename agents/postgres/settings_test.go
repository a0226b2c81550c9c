package postgres

import (
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
)

func TestUpkeepKeepsConcurrentEditsOfHBA(t *testing.T) {
	in := testInstance(t, state{})
	if _, err := in.writeHBA(""); err != nil {
		t.Fatal(err)
	}
	file, err := os.OpenFile(in.server.path("pg_hba.conf"), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	var operator sync.WaitGroup
	var done atomic.Bool
	defer operator.Wait()
	operator.Go(func() {
		defer done.Store(true)
		for i := range 20_000 {
			if _, err := fmt.Fprintf(file, "local all user%d peer\n", i); err != nil {
				t.Error(err)
				return
			}
		}
	})
	for !done.Load() {
		if replaced, err := in.writeHBA(""); replaced || err != nil {
			t.Fatalf("got replaced = %t and error %v, want the operator's file left alone", replaced, err)
		}
	}
}
