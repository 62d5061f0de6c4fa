package kms

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// metered is a custodian that counts uses as a limit does. Its ciphertexts are their plaintexts.
type metered struct {
	custodian.Custodian
	versions    []api.KeyVersion
	used, limit int
	fails       error                               // of each use, which counts all the same
	decrypts    func(context.Context, []byte) error // if set, it may refuse a decryption
}

func (m *metered) rotate() {
	m.versions = append(m.versions, api.KeyVersion{Number: uint32(len(m.versions) + 1), State: api.VersionEnabled, CreatedAt: time.Now()})
}

func (m *metered) Key(_ context.Context, name string) (api.Key, error) {
	if len(m.versions) == 0 {
		return api.Key{}, &api.Error{Code: api.CodeNotFound}
	}
	return api.Key{Name: name, Versions: m.versions}, nil
}

func (m *metered) use() error {
	if m.used >= m.limit {
		return &api.Error{Code: api.CodeLimited, Message: "the limit is reached"}
	}
	m.used++
	return m.fails
}

func (m *metered) Encrypt(_ context.Context, _ string, plaintext, _ []byte) (api.EncryptResponse, error) {
	return api.EncryptResponse{Ciphertext: bytes.Clone(plaintext)}, m.use()
}

func (m *metered) Decrypt(ctx context.Context, _ string, ciphertext, _ []byte) ([]byte, error) {
	if m.decrypts != nil {
		if err := m.decrypts(ctx, ciphertext); err != nil {
			return nil, err
		}
	}
	return bytes.Clone(ciphertext), m.use()
}

// onMeter runs a test on virtual time, with a plugin that uses version 1.
func onMeter(t *testing.T, test func(*testing.T, *metered, *plugin)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := &metered{limit: 1000}
		m.rotate()
		p := &plugin{custodian: m, config: Config{Key: "etcd", State: filepath.Join(t.TempDir(), "kms.json")}}
		wantStatus(t, p, "ok", "etcd@1")
		test(t, m, p)
	})
}

func wantStatus(t *testing.T, p *plugin, health, keyID string) {
	t.Helper()
	if got, id, err := p.status(t.Context()); err != nil || !strings.Contains(got, health) || id != keyID {
		t.Fatalf("status: %q, %q, %v; want %q and %s", got, id, err, health, keyID)
	}
}

// probe asks as kube-apiserver does for a time.
func probe(t *testing.T, p *plugin, lasting time.Duration, health, keyID string) {
	t.Helper()
	for end := time.Now().Add(lasting); time.Now().Before(end); virtualtime.Sleep(10 * time.Second) {
		wantStatus(t, p, health, keyID)
	}
}

func TestHealthChecksCostNoUses(t *testing.T) {
	onMeter(t, func(t *testing.T, m *metered, p *plugin) {
		probe(t, p, 24*time.Hour, "ok", "etcd@1")
		restarted := &plugin{custodian: m, config: p.config}
		if err := restarted.loadState(); err != nil {
			t.Fatal(err)
		}
		wantStatus(t, restarted, "ok", "etcd@1")
		if m.used != 2 {
			t.Errorf("%d uses, want the 2 of the first proof", m.used)
		}
		m.rotate()
		probe(t, p, time.Hour, "ok", "etcd@2")
		if _, _, err := p.encrypt(t.Context(), []byte("seed")); err != nil || m.used != 6 {
			t.Errorf("%d uses after a rotation and a new seed, want 6: %v", m.used, err)
		}
		p.config.State = filepath.Join(t.TempDir(), "missing", "kms.json")
		m.rotate()
		if probe(t, p, time.Hour, "failed to write its state file", "etcd@2"); m.used != 8 {
			t.Errorf("%d uses with a version that cannot be stored, want 8", m.used)
		}
	})
}

// A limit stops no writes, and a proof gets through though the uses come free one by one.
func TestALimitPasses(t *testing.T) {
	onMeter(t, func(t *testing.T, m *metered, p *plugin) {
		m.limit = m.used
		if _, _, err := p.encrypt(t.Context(), []byte("seed")); toStatus(err).code != resourceExhausted {
			t.Errorf("a seed beyond the limit: %v", err)
		}
		wantStatus(t, p, "ok", "etcd@1")
		p.selfTest.needsRetest.Store(true)
		wantStatus(t, p, "limit", "etcd@1")
		m.rotate()
		for range 2 {
			probe(t, p, time.Minute, "limit", "etcd@1")
			m.limit++
		}
		wantStatus(t, p, "ok", "etcd@2")
	})
}

func TestFailedProofsBecomeRare(t *testing.T) {
	onMeter(t, func(t *testing.T, m *metered, p *plugin) {
		m.fails = &api.Error{Code: api.CodeDevice, Message: "the device is gone"}
		if _, err := p.decrypt(t.Context(), []byte("seed"), "etcd@1"); err == nil {
			t.Fatal("decrypted without a device")
		}
		before := m.used
		probe(t, p, time.Hour, "the device is gone", "etcd@1")
		if m.used-before > 20 {
			t.Errorf("%d uses in an hour", m.used-before)
		}
		m.fails = nil
		virtualtime.Sleep(maxBackoff)
		wantStatus(t, p, "ok", "etcd@1")
	})
}

// With a rule, all tries of a proof are one request for the approvers, whether the agent waits or not.
func TestAProofWaitsForOneApproval(t *testing.T) {
	onMeter(t, func(t *testing.T, m *metered, p *plugin) {
		ceremonies, waits := map[string]bool{}, false
		m.decrypts = func(ctx context.Context, input []byte) error {
			ceremonies[string(input)] = true
			if waits = !waits; !waits {
				return &api.Error{Code: api.CodeUnapproved}
			}
			defer approvalwait.Begin(ctx)()
			<-ctx.Done()
			return fmt.Errorf("still waits: %w", ctx.Err())
		}
		wantStatus(t, p, "ok", "etcd@1")
		m.rotate()
		probe(t, p, time.Hour, "nodectl key request", "etcd@1")
		m.decrypts = nil
		wantStatus(t, p, "ok", "etcd@2")
		if len(ceremonies) != 1 || m.used != 4 {
			t.Errorf("%d ceremonies and %d uses, want 1 and 4", len(ceremonies), m.used)
		}
	})
}

// After a restore, the errors say what to do in Kubernetes, and the rotations that they ask for help.
func TestAfterARestore(t *testing.T) {
	onMeter(t, func(t *testing.T, m *metered, p *plugin) {
		m.rotate()
		wantStatus(t, p, "ok", "etcd@2")
		virtualtime.Sleep(time.Hour)
		for m.versions = nil; len(m.versions) <= 2; m.rotate() {
			_, _, err := p.status(t.Context())
			for _, want := range []string{"do not restart kube-apiserver", "beyond", " 2, and rewrite all Kubernetes secrets immediately"} {
				if !strings.Contains(fmt.Sprint(err), want) {
					t.Errorf("with %d versions: %v, want %q", len(m.versions), err, want)
				}
			}
		}
		wantStatus(t, p, "ok", "etcd@3")
		for code, want := range map[api.Code]string{api.CodeDecryption: "do not restart any kube-apiserver", api.CodeWrongState: "nodectl key enable"} {
			m.fails = &api.Error{Code: code}
			if _, err := p.decrypt(t.Context(), []byte("seed"), "etcd@2"); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("%s: %v, want %q", code, err, want)
			}
			wantStatus(t, p, "ok", "etcd@3")
		}
	})
}
