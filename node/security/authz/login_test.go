package authz

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// newLogin returns a guard whose user app has the password "right", and a function that logs in from a host.
func newLogin(t *testing.T) (*Guard, func(host, name, password string) error) {
	g := guardWith()
	stored, err := g.NewPassword(t.Context(), "right")
	must(t, err)
	g.enforce([]*clusterpb.Realm{
		realmWith(&clusterpb.User{Name: "app", Password: stored}, &clusterpb.User{Name: "certificate"}),
	})
	return g, func(host, name, password string) error {
		p, err := g.Admit(t.Context(), Call{
			Method: &Method{Needs: Public, Etcd: true},
			Caller: caller.Caller{Address: host + ":1"},
		})
		if err == nil {
			_, err = p.Login(t.Context(), base.KeyspaceDefault, "default", name, password)
			p.End(err)
		}
		return err
	}
}

func TestGuessesAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, login := newLogin(t)
		for _, name := range []string{"certificate", "unknown"} {
			if err := login("192.0.2.9", name, ""); err != rpctypes.ErrGRPCAuthFailed {
				t.Errorf("%s without a password: got %v", name, err)
			}
		}
		must(t, login("[2001:db8::1]", "app", "right"))
		for i := range guessBurst {
			if err := login(fmt.Sprintf("[2001:db8::%d]", i), "app", "wrong"); err != rpctypes.ErrGRPCAuthFailed {
				t.Fatalf("guess %d: got %v", i, err)
			}
		}
		if err := login("[2001:db8::ff]", "app", "right"); !isThrottled(err) {
			t.Errorf("the remembered password after too many guesses: got %v, which tells it from a wrong one", err)
		}
		must(t, login("192.0.2.1", "app", "right"))
		time.Sleep(guessInterval)
		must(t, login("[2001:db8::1]", "app", "right"))
	})
}

// While a hash is being computed, identical logins share one place in the queue, a single host cannot fill the queue,
// and a login with a remembered password does not wait.
func TestLoginQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, login := newLogin(t)
		var waiting sync.WaitGroup
		g.logins.turn <- struct{}{}
		for range 100 {
			waiting.Go(func() {
				if err := login("192.0.2.1", "app", "right"); err != nil {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		<-g.logins.turn
		waiting.Wait()

		g.logins.turn <- struct{}{} // until the end: the guesses below end with the test's context
		for host := range maxWaitingLogins / maxWaitingLoginsPerHost {
			for i := range maxWaitingLoginsPerHost {
				go func() { _ = login(fmt.Sprint("192.0.2.1", host), "app", fmt.Sprint(host, i)) }()
			}
			synctest.Wait()
			if err := login(fmt.Sprint("192.0.2.1", host), "app", "one more"); !isThrottled(err) {
				t.Errorf("one more login of host %d: got %v, want a limit", host, err)
			}
		}
		if err := login("192.0.2.2", "app", "wrong"); !isThrottled(err) {
			t.Errorf("with a full queue: got %v, want a limit", err)
		}
		must(t, login("192.0.2.2", "app", "right"))
	})
}
