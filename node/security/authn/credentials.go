package authn

import (
	"bytes"
	"context"
	"crypto/ecdh"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/cairndb/cairn/api/clusterpb"
	"github.com/cairndb/cairn/internal/assert"
	"github.com/cairndb/cairn/internal/base"
	"github.com/cairndb/cairn/internal/periodic"
	"github.com/cairndb/cairn/internal/platform"
	"github.com/cairndb/cairn/node/security/pki"
)

// Credentials are a node's keys and certificate, and the CAs and tokens that it trusts. They are safe for concurrent
// use.
type Credentials struct {
	cfg          Config
	token        pki.Token // with which this node joins or founds a cluster
	acceptsPlain bool      // plain connections are accepted until the node stops

	view     atomic.Pointer[view]
	changing sync.Mutex // held while the view is replaced
	// certified is closed when the node has a certificate, or needs none.
	certified     chan struct{}
	markCertified func()        // closes certified
	changed       chan struct{} // capacity 1; wakes Run

	conns      connections
	clients    clientCertificates
	slots      handshakeSlots
	logLimiter logLimiter

	damaged atomic.Uint64 // see DamagedConnections
}

// view is an immutable snapshot of everything that a handshake needs.
type view struct {
	state  *clusterpb.NodeState
	tokens []*clusterpb.TokenRecord
	files  files
	// lostRemovals is the number of removed nodes in the registry whose removal is missing from `sys`. See
	// Authority.lostRemovals.
	lostRemovals uint32

	// The rest is derived, and is zero while the node has no keys.
	key         *ecdsa.PrivateKey
	sealKey     *ecdh.PrivateKey
	certificate tls.Certificate
	authorities *x509.CertPool  // of the cluster
	userRoots   map[string]bool // the CAs that vouch for users, in DER
	caExpiry    time.Time       // the end of the newest CA of the cluster; zero if there is none
	forClients  *tls.Config
}

// Open reads the credentials in the store's directory. For a new store that is to be secure, it creates the keys.
func Open(cfg Config) (*Credentials, error) {
	if cfg.ConfirmedTime == nil {
		cfg.ConfirmedTime = cfg.Now
	}
	if cfg.OnMemberCall == nil {
		cfg.OnMemberCall = func(string) {}
	}
	c := &Credentials{
		cfg:       cfg,
		token:     pki.NewToken(),
		certified: make(chan struct{}),
		changed:   make(chan struct{}, 1),
		slots:     newSlots(),
	}
	c.conns.maxFiles = platform.MaxOpenFiles()
	c.markCertified = sync.OnceFunc(func() { close(c.certified) })
	state, err := c.readState()
	if err != nil {
		return nil, err
	}
	if cfg.Token != "" {
		c.token, err = pki.ParseToken(cfg.Token)
		if err != nil {
			return nil, err
		}
	}
	operatorFiles, err := readFiles(&cfg.Options)
	if err != nil {
		return nil, err
	}
	c.view.Store(&view{state: state, files: operatorFiles})
	err = c.updateView(func(v *view) error {
		switch {
		case !cfg.New:
			return nil
		case !cfg.WantsTLS(cfg.Exposed):
			if c.self() == 0 { // a restored store keeps its keys: they may be needed to decrypt the CA's key
				v.state.Reset() // an earlier start may have had other options
			}
			return nil
		}
		v.state.Secure = true
		return ensureKeys(v.state)
	})
	if err != nil {
		return nil, err
	}
	c.acceptsPlain = cfg.Insecure || !c.Secure()
	if !c.Secure() {
		c.markCertified()
	}
	c.warnIfCertificateInvalid(operatorFiles)
	return c, nil
}

func (c *Credentials) statePath() string { return filepath.Join(c.cfg.StoreDir, "tls", "state") }

// readState reads the node's file. If the node's record has a key but the file is missing, it fails, so that a secure
// node never restarts as an insecure one.
func (c *Credentials) readState() (*clusterpb.NodeState, error) {
	state := &clusterpb.NodeState{}
	raw, err := os.ReadFile(c.statePath())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	// The file has no checksum. With one wrong bit, the node would present a bad certificate until its next start.
	if again, err := os.ReadFile(c.statePath()); !bytes.Equal(raw, again) {
		return nil, errors.Join(fmt.Errorf("two reads of %s differ: check the disk", c.statePath()), err)
	}
	if err := proto.Unmarshal(raw, state); err != nil {
		return nil, &base.Corruption{Where: c.statePath(), Cause: err}
	}
	if state.Key == nil && len(c.cfg.Registry.Record(c.self()).GetPublicKey()) > 0 {
		return nil, &base.Corruption{Where: c.statePath(), Cause: errors.New("the node's key is missing")}
	}
	return state, nil
}

func (c *Credentials) writeState(state *clusterpb.NodeState) error {
	raw, err := proto.Marshal(state)
	if err != nil {
		return err
	}
	dir := filepath.Dir(c.statePath())
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := platform.WriteFile(c.statePath(), raw, 0o600); err != nil {
		return err
	}
	// The key must be durable before the cluster records it.
	return platform.SyncDir(c.cfg.StoreDir)
}

// RestoreFile writes the node's file again if it was deleted. Otherwise its keys would be lost at the next restart.
func (c *Credentials) RestoreFile() {
	c.changing.Lock()
	defer c.changing.Unlock()
	state := c.view.Load().state
	if _, err := os.Stat(c.statePath()); state.Key == nil || !errors.Is(err, fs.ErrNotExist) {
		return
	}
	if err := c.writeState(state); err == nil {
		c.cfg.Logger.Warn("restored the node's credentials, which were deleted", "file", c.statePath())
	} else if c.logLimiter.admit("restore", c.cfg.Now()) {
		c.cfg.Logger.Error("cannot restore the node's credentials, which were deleted: do not restart the node",
			"file", c.statePath(), "error", err)
	}
}

// CreateKeys makes a store that has never run the store of a secure node, and returns the node's public seal key.
func CreateKeys(storeDir string) (sealKey []byte, _ error) {
	state := &clusterpb.NodeState{Secure: true}
	if err := ensureKeys(state); err != nil {
		return nil, err
	}
	private, err := ecdh.X25519().NewPrivateKey(state.SealKey)
	if err != nil {
		return nil, err
	}
	c := &Credentials{cfg: Config{StoreDir: storeDir}}
	return private.PublicKey().Bytes(), c.writeState(state)
}

// ensureKeys creates the keys of a state that has none.
func ensureKeys(state *clusterpb.NodeState) error {
	if state.Key != nil {
		return nil
	}
	key, err := pki.NewKey()
	if err != nil {
		return err
	}
	sealKey, err := ecdh.X25519().GenerateKey(rand.Reader)
	if err != nil {
		return err
	}
	state.SealKey = sealKey.Bytes()
	state.Key, err = x509.MarshalPKCS8PrivateKey(key)
	return err
}

// updateView replaces the view by a modified copy. A new state is durable before it takes effect.
func (c *Credentials) updateView(modify func(*view) error) error {
	c.changing.Lock()
	defer c.changing.Unlock()
	old := c.view.Load()
	v := &view{state: proto.CloneOf(old.state), tokens: old.tokens, files: old.files, lostRemovals: old.lostRemovals}
	if err := modify(v); err != nil {
		return err
	}
	assert.Debug(old.key == nil || bytes.Equal(v.state.Key, old.state.Key), "the key of a node changes")
	assert.Debug(old.key == nil || !old.state.Secure || v.state.Secure, "a secure node becomes insecure")
	if v.state.Key != nil {
		if err := c.derive(v); err != nil {
			return &base.Corruption{Where: c.statePath(), Cause: err}
		}
	}
	if !proto.Equal(v.state, old.state) {
		if err := c.writeState(v.state); err != nil {
			return fmt.Errorf("cannot store the node's credentials: %w", err)
		}
	}
	c.view.Store(v)
	if len(v.state.Chain) > 0 {
		c.markCertified()
	}
	return nil
}

// derive sets the derived fields of a view.
func (c *Credentials) derive(v *view) error {
	parsed, err := x509.ParsePKCS8PrivateKey(v.state.Key)
	v.key, _ = parsed.(*ecdsa.PrivateKey)
	if v.key == nil {
		return errors.Join(errors.New("invalid key"), err)
	}
	v.sealKey, err = ecdh.X25519().NewPrivateKey(v.state.SealKey)
	if err != nil {
		return err
	}
	chain := v.state.Chain
	if len(chain) == 0 {
		der, err := pki.SelfSigned(v.key, c.cfg.Now())
		if err != nil {
			return err
		}
		chain = [][]byte{der}
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return err
	}
	v.certificate = tls.Certificate{Certificate: chain, PrivateKey: v.key, Leaf: leaf}
	v.authorities, v.userRoots = x509.NewCertPool(), make(map[string]bool)
	for _, a := range v.state.Trust.GetAuthorities() {
		root, err := x509.ParseCertificate(a.Certificate)
		if err != nil {
			return err
		}
		if root.NotAfter.After(v.caExpiry) {
			v.caExpiry = root.NotAfter
		}
		v.authorities.AddCert(root)
		v.userRoots[string(root.Raw)] = true
	}
	users := v.authorities.Clone()
	for _, root := range v.files.clientCAs {
		users.AddCert(root)
		v.userRoots[string(root.Raw)] = true
	}
	v.forClients = c.clientsConfig(v, users)
	return nil
}

func (c *Credentials) self() base.NodeID { return base.NodeID(c.cfg.Identity().NodeId) }

// Secure reports whether the node connects to other nodes with TLS.
func (c *Credentials) Secure() bool { return c.view.Load().state.Secure }

// Security returns the kind of connections that the node accepts.
func (c *Credentials) Security() clusterpb.Security {
	switch {
	case !c.acceptsPlain:
		return clusterpb.Security_SECURITY_TLS
	case c.cfg.Exposed || c.cfg.Insecure || c.Secure():
		return clusterpb.Security_SECURITY_INSECURE
	}
	return clusterpb.Security_SECURITY_LOOPBACK
}

// PublicKeys returns the keys for the node's record, or nil if it has none.
func (c *Credentials) PublicKeys() (key, sealKey []byte) {
	v := c.view.Load()
	if v.key == nil {
		return nil, nil
	}
	return v.certificate.Leaf.RawSubjectPublicKeyInfo, v.sealKey.PublicKey().Bytes()
}

// SealKey returns the key with which the node decrypts what was sealed for it, or nil if it has no keys.
func (c *Credentials) SealKey() *ecdh.PrivateKey { return c.view.Load().sealKey }

// Certified returns a channel that is closed when clients can verify the node: it has a certificate of its cluster, or
// is insecure.
func (c *Credentials) Certified() <-chan struct{} { return c.certified }

// OnNodesChanged closes the connections of removed nodes. It does not block.
func (c *Credentials) OnNodesChanged() {
	select {
	case c.changed <- struct{}{}:
	default:
	}
}

// Run reloads the operator's files, and closes connections whose callers are no longer valid, until ctx ends.
func (c *Credentials) Run(ctx context.Context) {
	tick := periodic.After(c.self(), recheckInterval)
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.changed:
		case <-tick:
			tick = periodic.After(c.self(), recheckInterval)
			c.reloadFiles()
		}
		c.closeInvalid()
	}
}
