package clustertest

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"math/big"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// DeviceLoads returns what the list of devices says about each member's load, in the order of the members.
func DeviceLoads(t *testing.T, f *Fixture) (all []*api.DeviceLoad) {
	t.Helper()
	for _, d := range ListedDevices(t, f) {
		all = append(all, d.Load)
	}
	return all
}

// ListedDevices returns the list of devices in the order of the members.
func ListedDevices(t *testing.T, f *Fixture) (all []api.Device) {
	t.Helper()
	list := Decode[api.Devices](t, NewBrowser(t, f.Cluster, f.Operators[0].Key).Get(f.Members[0], "/v1/devices"))
	for _, m := range f.Members {
		for _, d := range list.Devices {
			if d.Name == m.Name {
				all = append(all, d)
			}
		}
	}
	return all
}

// Browser sends HTTP requests to a cluster's members, as the owner of one key.
type Browser struct {
	t      *testing.T
	client *http.Client
}

// NewBrowser makes a browser. With a nil key it presents no certificate.
func NewBrowser(t *testing.T, c *nodetest.Cluster, key crypto.Signer) *Browser {
	settings := &tls.Config{
		InsecureSkipVerify: true, MinVersion: tls.VersionTLS13, NextProtos: []string{"h2", "http/1.1"},
	}
	if key != nil {
		now := time.Now()
		template := &x509.Certificate{
			SerialNumber: big.NewInt(1), NotBefore: now.Add(-time.Hour), NotAfter: now.Add(time.Hour),
		}
		der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
		if err != nil {
			t.Fatal(err)
		}
		settings.Certificates = []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}
	}
	from := c.Network.Host("127.0.9.9")
	transport := &http.Transport{DisableKeepAlives: true, DialTLSContext: func(
		ctx context.Context, _, address string,
	) (net.Conn, error) {
		raw, err := from.Dial(ctx, address)
		if err != nil {
			return nil, err
		}
		settings := settings.Clone()
		settings.NextProtos = []string{"http/1.1"}
		conn := tls.Client(raw, settings)
		return conn, conn.HandshakeContext(ctx)
	}}
	return &Browser{t, &http.Client{Transport: transport}}
}

// Reply is an answer and its body.
type Reply struct {
	Status int
	Header http.Header
	Body   []byte
}

// APIError returns the error in the body.
func (r Reply) APIError() (e api.Error) { json.Unmarshal(r.Body, &e); return }

// Send sends a request with this request ID, if it is not empty. more has further headers, as names and values in turn.
func (b *Browser) Send(m *nodetest.Member, method, path, request string, body []byte, more ...string) Reply {
	b.t.Helper()
	r, err := http.NewRequestWithContext(b.t.Context(), method, "https://"+m.Addr()+path, bytes.NewReader(body))
	if err != nil {
		b.t.Fatal(err)
	}
	r.Header.Set("Content-Type", api.TypeJSON)
	if request != "" {
		r.Header.Set(api.HeaderRequest, request)
	}
	for i := 0; i+1 < len(more); i += 2 {
		r.Header.Set(more[i], more[i+1])
	}
	resp, err := b.client.Do(r)
	if errors.Is(err, io.EOF) {
		return Reply{} // the connection was cut
	}
	if err != nil {
		b.t.Fatal(err)
	}
	defer resp.Body.Close()
	content, err := io.ReadAll(resp.Body)
	if err != nil {
		b.t.Fatal(err)
	}
	return Reply{resp.StatusCode, resp.Header, content}
}

// Get sends a GET request.
func (b *Browser) Get(m *nodetest.Member, path string) Reply { return b.Send(m, "GET", path, "", nil) }

// Post sends a body as JSON, under a new request ID.
func (b *Browser) Post(m *nodetest.Member, path string, body any) Reply {
	return b.PostAs(m, path, NewRequestID(), body)
}

// PostAs is Post under the given request ID.
func (b *Browser) PostAs(m *nodetest.Member, path, request string, body any) Reply {
	content, err := json.Marshal(body)
	if err != nil {
		b.t.Fatal(err)
	}
	return b.Send(m, "POST", path, request, content)
}

// NewRequestID returns a new request ID in the form of the header.
func NewRequestID() string {
	id := make([]byte, 16)
	rand.Read(id)
	return hex.EncodeToString(id)
}

// Decode decodes a successful answer.
func Decode[A any](t *testing.T, r Reply) (answer A) {
	t.Helper()
	if r.Status != http.StatusOK {
		t.Fatalf("%d: %s", r.Status, r.Body)
	}
	if err := json.Unmarshal(r.Body, &answer); err != nil {
		t.Fatal(err)
	}
	return answer
}

// WantCode checks that an answer is an error with this code, which names its node.
func WantCode(t *testing.T, r Reply, code api.Code) {
	t.Helper()
	apiErr := r.APIError()
	if apiErr.Code != code || r.Status != code.Status() {
		t.Errorf("answered %d %s, want %s: %s", r.Status, apiErr.Code, code, apiErr.Message)
	}
	if apiErr.Node == "" {
		t.Errorf("%s does not say which node: %s", code, r.Body)
	}
}

// AddBrowser adds a client with all rights of its role, and returns a browser for it.
func AddBrowser(t *testing.T, c *nodetest.Cluster, operator *Browser, role api.Who) *Browser {
	t.Helper()
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	q := api.ClientAddRequest{Name: "a-" + string(role), Public: public, Role: role}
	if role == api.User {
		q.Prefixes, q.Verbs = []string{"db/"}, api.Verbs()
	}
	added := Decode[api.Client](t, operator.Post(c.Leader(), "/v1/clients", q))
	if added.Role != role || added.Fingerprint != fsm.FingerprintOf(public).String() || added.AddedAt.IsZero() {
		t.Errorf("added %+v", added)
	}
	return NewBrowser(t, c, key)
}
