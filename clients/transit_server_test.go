package clients

import (
	"cmp"
	"crypto/rand"
	"encoding/pem"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"testing"
	"time"

	vaultapi "github.com/hashicorp/vault/api"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/transit"
	"github.com/keycustodian/keycustodian/transport"
)

// The kinds of transitServer.
const agentSocket, agentPort, nodePort = "socket", "loopback", "node"

// transitServer serves a cluster's keys through Transit's API.
type transitServer struct{ kind, address, token, caFile string }

// atEachServer runs a scenario at the agent's socket, at its port, and at a node's port without an agent.
func atEachServer(t *testing.T, scenario func(*testing.T, transitServer)) {
	t.Run(agentSocket, func(t *testing.T) {
		socket := serveAgent(t, "unix", filepath.Join(t.TempDir(), "vault"), "")
		scenario(t, transitServer{kind: agentSocket, address: "unix://" + socket})
	})
	t.Run(agentPort, func(t *testing.T) {
		address := serveAgent(t, "tcp", "127.0.0.1:0", "a token")
		scenario(t, transitServer{kind: agentPort, address: "http://" + address, token: "a token"})
	})
	t.Run(nodePort, func(t *testing.T) { scenario(t, serveNode(t)) })
}

func serveAgent(t *testing.T, network, address, token string) string {
	listener, err := net.Listen(network, address)
	check(t, err)
	custodian := custodian.FromClient(nodetest.Start(t, 1).Client())
	server := &http.Server{Handler: transit.New(transit.Config{Custodian: custodian, Token: token})}
	go server.Serve(listener)
	t.Cleanup(func() { server.Close() })
	return listener.Addr().String()
}

// withRealPort is a network in memory, except for one listener.
type withRealPort struct {
	transport.Network
	port net.Listener
}

func (n withRealPort) Listen(address string) (net.Listener, error) {
	if address == n.port.Addr().String() {
		return n.port, nil
	}
	return n.Network.Listen(address)
}

func serveNode(t *testing.T) transitServer {
	certified := httptest.NewTLSServer(nil) // only for its certificate, which names 127.0.0.1
	certified.Close()
	dir := t.TempDir()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certified.Certificate().Raw})
	write(t, dir, "ca.pem", string(ca))
	port, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	cluster := nodetest.StartWith(t, 1, nodetest.Options{Configure: func(m *nodetest.Member) {
		m.Config.Network = withRealPort{m.Config.Network, port}
		m.Config.TransitListen, m.Config.APICertificate = port.Addr().String(), &certified.TLS.Certificates[0]
	}})
	token := api.ClientTokenPrefix + rand.Text() + rand.Text()
	check(t, cluster.Leader().ProposeAs(t.Context(), cluster.Operators[0].Public().Fingerprint(), &fsm.ClientAdd{
		Name: "app", Auth: fsm.AuthToken, Fingerprint: fsm.TokenFingerprint(cluster.Leader().Cluster(), token),
		Role: fsm.RoleUser, Prefixes: []string{"db/", "seals/"}, Verbs: fsm.AllVerbs,
		Ends: time.Now().Add(time.Hour).UnixMilli(),
	}))
	return transitServer{nodePort, cluster.Leader().TransitURL(), token, filepath.Join(dir, "ca.pem")}
}

// client returns Vault's own client.
func (s transitServer) client(t *testing.T) *vaultapi.Client {
	config := vaultapi.DefaultConfig()
	config.Address = s.address
	check(t, config.ConfigureTLS(&vaultapi.TLSConfig{CACert: s.caFile}))
	c, err := vaultapi.NewClient(config)
	check(t, err)
	c.SetToken(s.token)
	return c
}

// environment returns the variables of Vault's clients, some of which demand a token even for a socket.
func (s transitServer) environment() []string {
	return []string{"VAULT_ADDR=" + s.address, "VAULT_TOKEN=" + cmp.Or(s.token, "none"), "VAULT_CACERT=" + s.caFile}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
