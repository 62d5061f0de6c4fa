package node_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"math/big"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// ordinary writes a certificate for a name, and its key. It returns the serial number.
func ordinary(t *testing.T, cert, key string, life time.Duration) *big.Int {
	t.Helper()
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	number := big.NewInt(time.Now().UnixNano())
	template := &x509.Certificate{SerialNumber: number, DNSNames: []string{"keys.example.org"}, NotBefore: time.Now(), NotAfter: time.Now().Add(life)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	if err != nil {
		t.Fatal(err)
	}
	secret, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		t.Fatal(err)
	}
	for path, block := range map[string]*pem.Block{cert: {Type: "CERTIFICATE", Bytes: der}, key: {Type: "PRIVATE KEY", Bytes: secret}} {
		if err := os.WriteFile(path, pem.EncodeToMemory(block), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return number
}

// The API uses a renewed certificate within seconds. If a certificate cannot be used or
// expires soon, there is a warning, and nothing stops.
func TestTheCertificateOfTheAPIIsRenewed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 3)
		m, b := c.Follower(), clustertest.NewBrowser(t, c, c.Operators[0].Key)
		dir := t.TempDir()
		cert, key := filepath.Join(dir, "cert"), filepath.Join(dir, "key")
		m.Crash()
		m.Config.APICertificateFile, m.Config.APICertificateKeyFile = cert, key
		m.Start()
		shown := func() *big.Int {
			raw, err := c.Network.Host("127.0.9.9").Dial(t.Context(), m.Addr())
			if err != nil {
				t.Fatal(err)
			}
			conn := tls.Client(raw, &tls.Config{ServerName: "keys.example.org", InsecureSkipVerify: true})
			defer conn.Close()
			if err := conn.Handshake(); err != nil {
				t.Fatal(err)
			}
			return conn.ConnectionState().PeerCertificates[0].SerialNumber
		}
		says := func(what string) bool { return strings.Contains(string(b.Get(m, "/v1/status").Body), what) }
		counted := func(line string) bool {
			return strings.Contains(string(b.Get(m, "/metrics").Body), "\nkeycustodian_warnings{topic=\"certificate\"} "+line+"\n")
		}
		c.Eventually("the node runs without, and says so", func() bool { return says(cert) && says("cannot be used") && counted("1") })
		for range 2 {
			want := ordinary(t, cert, key, 90*24*time.Hour)
			virtualtime.Sleep(3 * time.Second)
			if got := shown(); got.Cmp(want) != 0 {
				t.Errorf("shows %v, want %v", got, want)
			}
			if says(cert) || !counted("0") {
				t.Error("warns of a good certificate")
			}
		}
		want := ordinary(t, cert, key, time.Minute)
		virtualtime.Sleep(55 * time.Second)
		if !says("expires at") || !counted("1") {
			t.Error("does not warn of one that expires")
		}
		status, warning := clustertest.StatusOn(c, c.Leader(), api.TopicCertificate)
		if !strings.HasPrefix(warning, "on "+m.Name+": the API's certificate") || status.WarningMembers[strings.TrimSpace(warning)] != m.Name {
			t.Errorf("another member warns %q", warning)
		}
		if !strings.Contains(string(b.Get(c.Leader(), "/metrics").Body), "keycustodian_warnings{topic=\"certificate\"} 0") {
			t.Error("another member counts the warning as its own")
		}
		if err := os.WriteFile(cert, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		virtualtime.Sleep(10 * time.Second)
		if got := shown(); got.Cmp(want) != 0 || !says("the previous certificate stays in use") {
			t.Errorf("after the file was emptied: shows %v, want %v", got, want)
		}
	})
}

// A node gets an address for its API alone. A client that asks there learns it, and goes on using keys.
func TestAClientFollowsTheAPIToItsOwnAddress(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := nodetest.Start(t, 1)
		m := c.Leader()
		clustertest.MakeKey(t, m, "k")
		for _, port := range []string{":443", ":8443"} {
			m.Config.APIListen = m.Host + port
			m.Restart()
			virtualtime.Sleep(time.Minute)
			config := client.Config{Addresses: []string{m.Config.APIListen}, Members: []string{m.Fingerprint().String()}, Key: c.Operators[0].Key,
				Dial: c.Network.Host("127.0.9.9").Dial}
			remote, err := client.New(config)
			clustertest.Must(t, err)
			defer remote.Close()
			_, err = remote.Refresh(t.Context()) // from now on it has only the addresses of the answer
			clustertest.Must(t, err)
			_, err = remote.Key(t.Context(), "k")
			clustertest.Must(t, err)
		}
	})
}
