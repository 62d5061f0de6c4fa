package keys_test

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// handshake fails unless a client that trusts the root of a chain accepts a server with this certificate.
func handshake(t *testing.T, certificate tls.Certificate, chain [][]byte) {
	t.Helper()
	root, err := x509.ParseCertificate(chain[1])
	clustertest.Must(t, err)
	trusted := x509.NewCertPool()
	trusted.AddCert(root)
	near, far := net.Pipe()
	defer near.Close()
	go tls.Server(far, &tls.Config{Certificates: []tls.Certificate{certificate}, SessionTicketsDisabled: true}).HandshakeContext(t.Context())
	clustertest.Must(t, tls.Client(near, &tls.Config{RootCAs: trusted, ServerName: "leaf"}).HandshakeContext(t.Context()))
}

func TestAKeyKeepsItsCertificate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, ctx := nodetest.Start(t, 3), t.Context()
		m := c.Follower()
		key, other := clustertest.MakeKey(t, m, "k"), clustertest.MakeKey(t, m, "other")
		if _, err := key.TLSCertificate(ctx); !errors.Is(err, node.ErrNotFound) {
			t.Errorf("without a certificate: %v", err)
		}
		_, err := m.CreateKey(ctx, node.KeySpec{Name: "aes", Type: hsm.AES256})
		clustertest.Must(t, err)
		chain, foreign := clustertest.ChainFor(t, key.Public(), time.Hour), clustertest.ChainFor(t, other.Public(), time.Hour)
		for why, refused := range map[string]struct {
			key   string
			chain [][]byte
		}{
			"is for another key":   {"k", foreign},
			"is not the issuer":    {"k", [][]byte{chain[0], foreign[1]}},
			"certificate 2":        {"k", [][]byte{chain[0], []byte("rubbish")}},
			"chain is too large":   {"k", [][]byte{chain[0], make([]byte, fsm.MaxChainBytes)}},
			"only a key pair":      {"aes", chain},
			"has no version 2":     {"k@2", chain},
			"there is no key lost": {"lost", chain},
		} {
			if _, err := m.Client().SetCertificate(ctx, refused.key, refused.chain); err == nil || !strings.Contains(err.Error(), why) {
				t.Errorf("want %q: %v", why, err)
			}
		}
		clustertest.Must(t, clustertest.ErrOf(m.Client().SetCertificate(ctx, "k", chain)))
		_, err = m.Client().KeyRotate(ctx, api.KeyRequest{Key: "k"})
		clustertest.Must(t, err)
		if _, err := m.Certificate(ctx, "k"); !errors.Is(err, node.ErrNotFound) {
			t.Errorf("the new version: %v", err)
		}
		embedded, err := key.TLSCertificate(ctx)
		clustertest.Must(t, err)
		handshake(t, embedded, chain)
		remote, err := c.Client().Key(ctx, "k@1")
		clustertest.Must(t, err)
		certificate, err := remote.TLSCertificate(ctx)
		clustertest.Must(t, err)
		handshake(t, certificate, chain)

		backup := clustertest.ReadBackup(t, clustertest.Backup(t, c)).Machine.State()
		if row, _ := backup.Key("k"); !reflect.DeepEqual(backup.Chain(row.ID, 1), chain) {
			t.Error("a backup lacks the chain")
		}
	})
}

func TestAnExpiringCertificateIsAWarning(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Leader()
		key := clustertest.MakeKey(t, m, "k")
		want := func(expiring, expired int, text string) {
			t.Helper()
			status, said := clustertest.StatusOn(c, m, api.TopicKeyCertificate)
			if status.Keys.Expiring != expiring || status.Keys.Expired != expired || !strings.HasPrefix(said, text) || text == "" && said != "" {
				t.Errorf("%+v: %q", status.Keys, said)
			}
		}
		clustertest.Must(t, clustertest.ErrOf(m.Client().SetCertificate(t.Context(), "k", clustertest.ChainFor(t, key.Public(), time.Minute))))
		virtualtime.Sleep(45 * time.Second)
		want(0, 0, "")
		virtualtime.Sleep(10 * time.Second)
		want(1, 0, "1 certificate expires soon: k@1")
		virtualtime.Sleep(10 * time.Second)
		want(0, 1, "1 certificate has expired: k@1")
		clustertest.Must(t, clustertest.ErrOf(m.Client().SetCertificate(t.Context(), "k", clustertest.ChainFor(t, key.Public(), time.Hour))))
		want(0, 0, "")

		_, err := m.Client().KeyRotate(t.Context(), api.KeyRequest{Key: "k"})
		clustertest.Must(t, err)
		key, err = m.Key(t.Context(), "k@2")
		clustertest.Must(t, err)
		want(0, 0, "the newest version of a key has no certificate, although an older version has one: k@2. ")
		clustertest.Must(t, clustertest.ErrOf(m.Client().SetCertificate(t.Context(), "k", clustertest.ChainFor(t, key.Public(), time.Hour))))
		want(0, 0, "")
	})
}
