// Package memberstest provides fake nodes for tests of member discovery. [Start] runs an HTTPS server on the loopback
// interface, which responds with the member list that the test has set. Its API may change in any release.
package memberstest

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/big"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

// Node answers every request with its list of members, and refuses while it has none.
type Node struct {
	api.Endpoint
	list atomic.Pointer[api.Cluster]
}

// Start starts a node, which ends with the test.
func Start(t *testing.T, name string) *Node {
	t.Helper()
	key, public := NewKey(t)
	template := &x509.Certificate{SerialNumber: big.NewInt(1)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	n := &Node{}
	server := httptest.NewUnstartedServer(http.HandlerFunc(n.serveMembers))
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{certificate}, PrivateKey: key}}}
	server.StartTLS()
	t.Cleanup(server.Close)
	fingerprint := fmt.Sprintf("%x", sha256.Sum256(public))
	n.Endpoint = api.Endpoint{
		ID: fingerprint[:32], Name: name, Address: server.Listener.Addr().String(), Fingerprint: fingerprint,
	}
	return n
}

// NewKey returns a key and its SubjectPublicKeyInfo.
func NewKey(t *testing.T) (ed25519.PrivateKey, []byte) {
	t.Helper()
	seed := make([]byte, ed25519.SeedSize)
	rand.Read(seed)
	key := ed25519.NewKeyFromSeed(seed)
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	return key, public
}

func (n *Node) serveMembers(w http.ResponseWriter, _ *http.Request) {
	list := n.list.Load()
	if list == nil {
		w.WriteHeader(http.StatusServiceUnavailable)
		json.NewEncoder(w).Encode(api.Error{Code: api.CodeUnavailable, Message: "down"})
		return
	}
	w.Header().Set(api.HeaderStateAge, "0")
	w.Header().Set(api.HeaderMembers, list.Version())
	json.NewEncoder(w).Encode(list)
}

// SetList makes the node give a list.
func (n *Node) SetList(list api.Cluster) { n.list.Store(&list) }

// SetMembers makes nodes say that they are the members after so many changes, and returns their list.
func SetMembers(changes uint64, nodes ...*Node) api.Cluster {
	list := api.Cluster{ID: strings.Repeat("a", 32), Incarnation: 1, Changes: changes}
	for _, n := range nodes {
		list.Members = append(list.Members, n.Endpoint)
	}
	for _, n := range nodes {
		n.SetList(list)
	}
	list.Members = slices.Clone(list.Members)
	return list
}

// Stop makes nodes refuse all requests.
func Stop(nodes ...*Node) {
	for _, n := range nodes {
		n.list.Store(nil)
	}
}

// Names returns the names of members in alphabetical order, with blanks between them.
func Names(members []api.Endpoint) string {
	var names []string
	for _, m := range members {
		names = append(names, m.Name)
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}
