package authz

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"fmt"
	"hash/maphash"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/crypto/argon2"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/caller"
)

// logins verifies passwords so that a flood of guesses can neither exhaust the node's CPUs nor find a password. It
// computes one hash at a time, and remembers correct passwords as MACs: etcd's client logs in before every stream.
type logins struct {
	turn       chan struct{} // capacity 1: held while a hash is computed
	nextHashAt time.Time     // the earliest start of the next hash; guarded by turn
	key        []byte        // of the MACs; it never leaves memory
	seed       maphash.Seed
	decoy      *clusterpb.Password // makes an unknown name take as long as a wrong password

	mu      sync.Mutex
	correct map[string]struct{} // by MAC
	pending map[string]*attempt // by MAC
	hosts   map[netip.Addr]*host
}

// attempt is a password that waits to be hashed. Concurrent logins with the same name and password share one attempt,
// because the clients of an application often start together.
type attempt struct {
	done chan struct{}
	err  error
}

// host is an address from which logins come.
type host struct {
	waiting int
	guesses [guessBuckets]tokenBucket
}

var errTooManyLogins = &base.Throttled{What: "limit of logins", RetryAfter: guessInterval}

func newLogins() *logins {
	return &logins{
		turn:    make(chan struct{}, 1),
		key:     randomKey(),
		seed:    maphash.MakeSeed(),
		decoy:   &clusterpb.Password{Salt: randomKey()},
		correct: make(map[string]struct{}),
		pending: make(map[string]*attempt),
		hosts:   make(map[netip.Addr]*host),
	}
}

// Login returns a token for a user of a keyspace. If the caller needs no token, it returns ErrGRPCAuthNotEnabled, after
// which etcd's clients continue without logging in.
func (p *Pass) Login(ctx context.Context, ks base.KeyspaceID, keyspaceName, name, password string) (string, error) {
	r := p.latestDecision.Load().rules
	p.Keyspace, p.keyspaceName = ks, keyspaceName
	if p.Caller.Kind != caller.Anonymous && !Enabled(r.realmRecord(ks), p.Caller) {
		return "", rpctypes.ErrGRPCAuthNotEnabled
	}
	u, stored := r.user(ks, name), p.guard.logins.decoy
	if u != nil && u.Password != nil {
		stored = u.Password
	}
	if err := p.guard.logins.verify(ctx, caller.Network(p.Caller.Address), name, password, stored); err != nil {
		if ctx.Err() != nil {
			return "", ctx.Err()
		}
		return "", p.refuse(err)
	}
	assert.Debug(u != nil && u.Password == stored, "a login has succeeded without the password of a user")
	return newToken(u, p.guard.now()), nil
}

// NewPassword hashes a password. It returns nil for an empty one, with which no user can log in.
func (g *Guard) NewPassword(ctx context.Context, password string) (*clusterpb.Password, error) {
	if password == "" {
		return nil, nil
	}
	if err := g.logins.takeTurn(ctx); err != nil {
		return nil, err
	}
	defer func() { <-g.logins.turn }()
	salt := randomKey()
	return &clusterpb.Password{Salt: salt, Argon2Id: hash(password, salt), TokenKey: randomKey()}, nil
}

// verify returns nil if password is the stored one.
func (l *logins) verify(ctx context.Context, from netip.Addr, name, password string, stored *clusterpb.Password) error {
	id := string(mac(l.key, fmt.Appendf(nil, "%x %q %s", stored.Salt, name, password)))
	bucket := maphash.String(l.seed, name) % guessBuckets
	a, h, err := l.enqueue(from, bucket, id)
	switch {
	case a == nil:
		return err
	case h == nil: // another call is verifying the same password
		select {
		case <-a.done:
			return a.err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	a.err = l.compare(ctx, password, stored)
	l.mu.Lock()
	defer l.mu.Unlock()
	assert.Debug(l.pending[id] == a && h.waiting > 0, "a login leaves a queue that has not counted it")
	delete(l.pending, id)
	close(a.done)
	h.waiting--
	if a.err == nil {
		h.guesses[bucket].take(time.Now(), -guessInterval) // refund the guess
		if len(l.correct) >= rememberedPasswords {
			clear(l.correct)
		}
		l.correct[id] = struct{}{}
	}
	return a.err
}

// enqueue returns the attempt that will verify a password. The host is non-nil only if the attempt is new, and the
// caller must then compute the hash. If the attempt is nil, the error is the final result: nil for a password that is
// remembered as correct.
//
// An address that has used up its guesses is refused even if the password is correct, and a refusal for a full queue
// also costs a guess. Otherwise an attacker could test passwords against the remembered ones at the speed of the
// network, without waiting for any hash.
func (l *logins) enqueue(from netip.Addr, bucket uint64, id string) (*attempt, *host, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	h, now := l.host(from), time.Now()
	if h.guesses[bucket].delay(now, (guessBurst-1)*guessInterval+1) > 0 {
		return nil, nil, errTooManyLogins
	}
	if _, ok := l.correct[id]; ok {
		return nil, nil, nil
	}
	if a := l.pending[id]; a != nil {
		return a, nil, nil
	}
	h.guesses[bucket].take(now, guessInterval)
	if len(l.pending) >= maxWaitingLogins || h.waiting >= maxWaitingLoginsPerHost {
		return nil, nil, errTooManyLogins
	}
	h.waiting++
	l.pending[id] = &attempt{done: make(chan struct{})}
	return l.pending[id], h, nil
}

func (l *logins) host(addr netip.Addr) *host {
	h := l.hosts[addr]
	if h != nil {
		return h
	}
	if len(l.hosts) >= rememberedHosts {
		for victim := range l.hosts { // a random one
			delete(l.hosts, victim)
			break
		}
	}
	h = &host{}
	l.hosts[addr] = h
	return h
}

// compare waits for its turn, hashes the password, and returns nil if the hash is the stored one.
func (l *logins) compare(ctx context.Context, password string, stored *clusterpb.Password) error {
	if l.takeTurn(ctx) != nil {
		return errTooManyLogins // not ctx.Err(), because other callers share this result
	}
	defer func() { <-l.turn }()
	start := time.Now()
	if subtle.ConstantTimeCompare(hash(password, stored.Salt), stored.Argon2Id) == 1 {
		return nil
	}
	l.nextHashAt = time.Now().Add(failurePause * time.Since(start))
	return rpctypes.ErrGRPCAuthFailed
}

// takeTurn waits until a hash may be computed. Unless it fails, the caller must empty l.turn afterwards.
func (l *logins) takeTurn(ctx context.Context) error {
	select {
	case l.turn <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	err := pause(ctx, time.Until(l.nextHashAt))
	if err != nil {
		<-l.turn
	}
	return err
}

func hash(password string, salt []byte) []byte {
	return argon2.IDKey([]byte(password), salt, argonPasses, argonKiB, 1, 32)
}

func randomKey() []byte {
	key := make([]byte, 32)
	_, _ = rand.Read(key) // never fails
	return key
}
