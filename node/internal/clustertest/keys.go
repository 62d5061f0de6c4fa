package clustertest

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/mldsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/keys"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// MakeKey makes a P-256 key at a member.
func MakeKey(t *testing.T, m *nodetest.Member, name string) *node.Key {
	t.Helper()
	key, err := m.CreateKey(t.Context(), node.KeySpec{Name: name, Type: hsm.ECDSAP256})
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// MeasureLatency lets a member sign for some time. It returns the longest wait, and how many uses
// had to wait for a late node.
func (f *Fixture) MeasureLatency(m *nodetest.Member) (longest time.Duration, waits int) {
	f.T.Helper()
	for range 200 {
		began := time.Now()
		use := keys.Operation{Key: "k", Verb: fsm.Sign, Input: make([]byte, 32), Hash: crypto.SHA256}
		if _, err := Use(f.T.Context(), m.Node, use); err != nil {
			f.T.Error(err)
		}
		took := time.Since(began)
		if longest = max(longest, took); took >= keys.MinHedgeDelay {
			waits++
		}
		time.Sleep(20 * time.Millisecond)
	}
	return longest, waits
}

// PauseSignAt starts signing in the background, and returns when the device is about to execute op. The device
// continues when resume is closed. The result is sent on signed.
func PauseSignAt(
	t *testing.T, m *nodetest.Member, key *node.Key, op hsmtest.Op,
) (resume chan struct{}, signed chan error) {
	t.Helper()
	reached := make(chan struct{})
	resume, signed = make(chan struct{}), make(chan error)
	m.Device.Hook(func(call hsmtest.Call) {
		if call.Op == op {
			close(reached)
			<-resume
		}
	}, nil)
	go func() {
		_, err := key.WithContext(t.Context()).Sign(nil, Digest[:], SignerOpts(key))
		signed <- err
	}()
	<-reached
	return resume, signed
}

// AwaitReconciled waits until a member's device holds exactly one object for each live
// version, and no others.
func (f *Fixture) AwaitReconciled(m *nodetest.Member) {
	f.T.Helper()
	defer func() {
		if why := f.deviceMismatch(m); why != "" {
			f.T.Logf("%s: %s", m.Name, why)
		}
	}()
	f.Eventually(m.Name+"'s device agrees with the log", func() bool { return f.deviceMismatch(m) == "" })
}

func (f *Fixture) deviceMismatch(m *nodetest.Member) string {
	view := m.View()
	seen := make(map[fsm.RequestID]bool)
	for _, object := range f.Objects(m) {
		request, ours := RequestOf(object)
		version, ok := view.VersionByRequest(request)
		switch {
		case !ours || !ok || !version.State.Live():
			return fmt.Sprintf("object %q is no key", object.Label)
		case seen[request]:
			return fmt.Sprintf("object %q is there twice", object.Label)
		}
		seen[request] = true
	}
	for version := range view.AllVersions(fsm.VersionRef{}) {
		if version.State.Live() && !seen[version.Request] {
			return fmt.Sprintf("version %d of %s is missing", version.N, version.Key)
		}
	}
	for range view.Aborts() {
		return "an abort is not confirmed"
	}
	return ""
}

// CheckSign makes a signature with a key and checks it.
func (f *Fixture) CheckSign(m *nodetest.Member, name string) {
	f.T.Helper()
	key, err := m.Key(f.T.Context(), name)
	if err != nil {
		f.T.Fatal(err)
	}
	signature, err := key.WithContext(f.T.Context()).Sign(nil, Digest[:], SignerOpts(key))
	if err != nil {
		f.T.Fatalf("sign with %s: %v", name, err)
	}
	Verify(f.T, key.Public(), signature)
}

// RequestID returns the request ID that consists of one byte, repeated.
func RequestID(b byte) (id fsm.RequestID) {
	for i := range id {
		id[i] = b
	}
	return id
}

// Digest is what the tests sign.
var Digest = sha256.Sum256([]byte("what is signed"))

// Verify checks a signature over [Digest] with the standard library only.
func Verify(t testing.TB, public crypto.PublicKey, signature []byte) {
	t.Helper()
	good := false
	switch public := public.(type) {
	case *ecdsa.PublicKey:
		good = ecdsa.VerifyASN1(public, Digest[:], signature)
	case *rsa.PublicKey:
		good = rsa.VerifyPKCS1v15(public, crypto.SHA256, Digest[:], signature) == nil
	case ed25519.PublicKey:
		good = ed25519.Verify(public, Digest[:], signature)
	case *mldsa.PublicKey:
		good = mldsa.Verify(public, Digest[:], signature, nil) == nil
	}
	if !good {
		t.Fatalf("the signature does not verify under %T", public)
	}
}

// SignerOpts returns the options with which a key signs [Digest].
func SignerOpts(key *node.Key) crypto.SignerOpts {
	if hsm.KeyType(key.Type()).SignsMessages() {
		return crypto.Hash(0)
	}
	return crypto.SHA256
}

// MakeKeys makes P-256 keys with the names prefix-0, prefix-1 and so on.
func MakeKeys(t *testing.T, m *nodetest.Member, prefix string, count int) {
	t.Helper()
	for i := range count {
		if _, err := m.CreateKey(t.Context(),
			node.KeySpec{Name: fmt.Sprintf("%s-%d", prefix, i), Type: hsm.ECDSAP256}); err != nil {
			t.Fatal(err)
		}
	}
}

// AddUser adds a client with its own fingerprint.
func AddUser(f *Fixture, name string, prefixes []string, verbs fsm.Verbs) local.Caller {
	f.T.Helper()
	public, _, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		f.T.Fatal(err)
	}
	der, err := x509.MarshalPKIXPublicKey(public)
	if err != nil {
		f.T.Fatal(err)
	}
	fingerprint := fsm.FingerprintOf(der)
	body := &fsm.ClientAdd{Name: name, Fingerprint: fingerprint, Role: fsm.RoleUser, Prefixes: prefixes, Verbs: verbs}
	if err := f.Leader().ProposeAs(f.T.Context(), f.Operators[0].Public().Fingerprint(), body); err != nil {
		f.T.Fatal(err)
	}
	return local.Caller{Kind: local.CallerClient, Fingerprint: fingerprint, Name: name}
}
