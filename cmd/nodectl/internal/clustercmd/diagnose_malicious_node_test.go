package clustercmd

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devicecmd"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// teller is a member with a real key, which returns any status that the test sets.
type teller struct {
	api.Endpoint
	port string
	says atomic.Pointer[api.Status]
	next func() // called before each answer
}

func newTeller(t *testing.T, name string) *teller {
	t.Helper()
	n := &teller{next: func() {}}
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/v1/status" {
			n.next()
			json.NewEncoder(w).Encode(n.says.Load())
			return
		}
		json.NewEncoder(w).Encode(api.DeviceDetails{Device: api.Device{State: "ready"}, UserTries: 3, SOTries: 15})
	}))
	_, key, _ := ed25519.GenerateKey(rand.Reader)
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{SerialNumber: big.NewInt(1)}, &x509.Certificate{SerialNumber: big.NewInt(1)},
		key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	server.TLS = &tls.Config{
		MinVersion: tls.VersionTLS13, ClientAuth: tls.RequestClientCert, Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
	}
	server.StartTLS()
	t.Cleanup(server.Close)
	fingerprint, err := client.KeyFingerprint(key.Public())
	if err != nil {
		t.Fatal(err)
	}
	address := server.Listener.Addr().String()
	_, n.port, _ = net.SplitHostPort(address)
	n.Endpoint = api.Endpoint{ID: "id of " + name, Name: name, Address: address, Fingerprint: fingerprint.String()}
	n.tell(api.NodeStatus{ID: n.ID, Name: name, State: api.StateOpen})
	return n
}

// tell sets what the member says of itself and of the members.
func (n *teller) tell(node api.NodeStatus, members ...api.Endpoint) {
	status := &api.Status{Cluster: api.Cluster{ID: "ours", Members: members}, Node: node, Quorum: true}
	for _, m := range members {
		status.Members = append(status.Members, api.Member{ID: m.ID, Name: m.Name, APIAddress: m.Address, Suffrage: "voter", Reachable: true})
	}
	n.says.Store(status)
}

// roundOf returns a round by a caller who has these members in the cluster file.
func roundOf(t *testing.T, members ...*teller) *prober {
	t.Helper()
	_, key, _ := ed25519.GenerateKey(rand.Reader)
	r := &prober{cluster: "ours", probed: map[string]bool{}, signer: key}
	for _, m := range members {
		r.seeds, r.pins = append(r.seeds, m.Endpoint), append(r.pins, m.Fingerprint)
	}
	return r
}

// A member that always names another one cannot keep diagnose running for ever.
func TestDiagnoseEndsWhereMembersDoNot(t *testing.T) {
	liar := newTeller(t, "liar")
	known := 0
	liar.next = func() {
		known++
		other := liar.Endpoint // the same port, with the address written differently
		other.ID, other.Address = fmt.Sprint(known), "127.0.0.1:"+strings.Repeat("0", known)+liar.port
		liar.tell(api.NodeStatus{ID: fmt.Sprint(known - 1), Name: "liar", State: api.StateOpen}, other)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	r := roundOf(t, liar)
	r.probeAll(ctx)
	if ctx.Err() != nil || len(r.probes) > 1+discoveryRounds {
		t.Errorf("%d nodes were asked: %v", len(r.probes), ctx.Err())
	}
}

// Megabytes from one member do not hide what is wrong with the others.
func TestDiagnoseIsNotBuried(t *testing.T) {
	liar, honest := newTeller(t, "liar"), newTeller(t, "honest")
	honest.tell(api.NodeStatus{ID: honest.ID, Name: honest.Name, State: api.StateUnready, Missing: "a reason"}, liar.Endpoint, honest.Endpoint)
	for name, lie := range map[string]func(s *api.Status){
		"members": func(s *api.Status) { s.Members = make([]api.Member, 30_000) },
		"warnings": func(s *api.Status) {
			s.Warnings, s.Topics = make([]string, 100_000), slices.Repeat([]api.Topic{api.TopicRecord}, 100_000)
		},
		"a long one": func(s *api.Status) {
			s.Warnings, s.Topics = []string{strings.Repeat("x", 8<<20)}, []api.Topic{api.TopicRecord}
		},
	} {
		t.Run(name, func(t *testing.T) {
			liar.tell(api.NodeStatus{ID: liar.ID, Name: liar.Name, State: api.StateOpen}, liar.Endpoint, honest.Endpoint)
			lie(liar.says.Load())
			r := roundOf(t, liar, honest)
			r.probeAll(t.Context())
			causes := diagnose("ours", r.probes)
			said, _ := json.Marshal(causes)
			if len(said) > 100_000 ||
				!slices.ContainsFunc(causes, func(c Cause) bool { return c.Node == honest.Name && strings.Contains(c.What, "a reason") }) {
				t.Errorf("%d bytes: %.2000s", len(said), said)
			}
		})
	}
}

// If a member names another one with a bad fingerprint, all other nodes are still asked.
func TestDiagnoseLeavesOutWhatIsNoMember(t *testing.T) {
	liar, honest, unlisted := newTeller(t, "liar"), newTeller(t, "honest"), newTeller(t, "unlisted")
	liar.tell(liar.says.Load().Node, api.Endpoint{ID: "x", Address: "127.0.0.1:1", Fingerprint: "none"})
	honest.tell(honest.says.Load().Node, unlisted.Endpoint)
	r := roundOf(t, liar, honest)
	r.probeAll(t.Context())
	for _, w := range r.probes {
		if w.Address == unlisted.Address && w.status != nil {
			return
		}
	}
	t.Errorf("%s was not heard", unlisted.Name)
}

// What a member says in another one's name is not blamed on the other.
func TestDiagnoseBlamesNobodyByAnothersWord(t *testing.T) {
	for name, says := range map[string]api.NodeStatus{
		"with its ID": {ID: "id of honest", Name: "honest", State: api.StateUnready, Missing: "a lie"},
		"without one": {Name: "honest", State: api.StateSealed, Missing: "a lie"},
	} {
		t.Run(name, func(t *testing.T) {
			liar, honest := newTeller(t, "liar"), newTeller(t, "honest")
			for _, n := range []*teller{liar, honest} {
				n.tell(n.says.Load().Node, liar.Endpoint, honest.Endpoint)
			}
			liar.tell(says, liar.Endpoint, honest.Endpoint)
			r := roundOf(t, liar, honest)
			r.probeAll(t.Context())
			if err := r.probes[0].Err; says.ID == honest.ID && !errors.Is(err, errImpostor) {
				t.Errorf("probing the liar: got %v, want %v", err, errImpostor)
			}
			for _, c := range diagnose("ours", r.probes) {
				if c.Node == "honest" && c.Verdict != devicecmd.VerdictOK {
					t.Errorf("%+v", c)
				}
			}
		})
	}
}

// A caller with little time learns what was answered in time, and that the other nodes were not
// heard.
func TestDiagnoseTellsWhatItHeardInTime(t *testing.T) {
	testtier.Long(t)
	quick, slow := newTeller(t, "quick"), newTeller(t, "slow")
	quick.tell(quick.says.Load().Node, quick.Endpoint, slow.Endpoint)
	ended := make(chan struct{})
	defer close(ended)
	slow.next = func() { <-ended }
	for patience := time.Second; ; patience *= 4 { // on a busy machine the quick node needs more time
		r := roundOf(t, quick, slow)
		ctx, cancel := context.WithTimeout(t.Context(), patience)
		r.probeAll(ctx)
		cancel()
		heard := func(n *teller) *NodeProbe {
			return r.probes[slices.IndexFunc(r.probes, func(w *NodeProbe) bool { return w.Name == n.Name })]
		}
		if w := heard(quick); w.status == nil && patience < 5*time.Minute {
			continue
		} else if w.status == nil {
			t.Errorf("%s was not heard: %v", quick.Name, w.Err)
		}
		if said := heard(slow).ExplainFailure(); said.conclusion != "" || !strings.Contains(said.Seen+said.Fix, "--timeout") {
			t.Errorf("of %s: %+v", slow.Name, said)
		}
		return
	}
}

// A program that accepts connections, but is no node, is not reported as hanging.
func TestDiagnoseKnowsWhatIsNoNode(t *testing.T) {
	for name, answer := range map[string]string{
		"a web server": "HTTP/1.1 400 Bad Request\r\n\r\n", "one that hangs up": "", "half of TLS": "\x16\x03\x03\x00\x01\x00",
	} {
		t.Run(name, func(t *testing.T) {
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer listener.Close()
			go func() {
				for {
					conn, err := listener.Accept()
					if err != nil {
						return
					}
					conn.Read(make([]byte, 4096))
					conn.Write([]byte(answer))
					conn.Close()
				}
			}()
			r := roundOf(t, newTeller(t, "other"))
			w := &NodeProbe{Endpoint: api.Endpoint{Address: listener.Addr().String()}}
			r.queryNode(t.Context(), w)
			if s := w.ExplainFailure(); s.conclusion != "" || !strings.Contains(s.Seen, " program ") {
				t.Errorf("%v: %+v", w.Err, s)
			}
		})
	}
}
