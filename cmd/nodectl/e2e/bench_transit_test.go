package e2e

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// transitBatchSize is the number of items in each request of a row whose name has "batch-".
const transitBatchSize = 100

// BenchmarkTransit compares the Transit ports, and the agent, with OpenBao and its proxy. It also compares the rows that
// are dominated by signing with Go's standard library.
func BenchmarkTransit(b *testing.B) {
	compareTransit(b, false, "sign-p256", "sign-ed25519", "sign-rsa", "verify", "encrypt", "decrypt", "encrypt-large",
		"hmac", "datakey", "batch-encrypt", "batch-decrypt", "batch-rewrap", "batch-sign-p256", "batch-hmac",
		"agent-sign-p256", "agent-batch-encrypt", "read", "create")
}

// BenchmarkAudited does that with an audit file at every server.
func BenchmarkAudited(b *testing.B) {
	compareTransit(b, true, "sign-p256", "encrypt", "batch-encrypt", "create")
}

// compareTransit reports requests a second. The name of a row is [agent-][batch-]OPERATION=CALLERS.
func compareTransit(b *testing.B, audited bool, rows ...string) {
	clusters, bao := startBenchClusters(b, localDisk), startOpenBao(b, localDisk, audited)
	sides := map[string]*transitSide{}
	for name, p := range clusters {
		if audited {
			for _, n := range p.Nodes {
				n.Reconfigure("log-level:", "audit-required: file:"+n.Dir+"/audit.jsonl\nlog-level:")
			}
		}
		ports := slices.Collect(maps.Values(openTransitPorts(p.Cluster, bao.certificate)))
		sides[name] = newTransitSide(b, bao.certificate, addToken(p.Cluster), ports...)
	}
	sides["openbao"] = newTransitSide(b, bao.certificate, bao.token,
		bao.nodes[0].address, bao.nodes[1].address, bao.nodes[2].address)
	library := libraryCallers(b)
	// Under its first load, a server grows its heap, and each new page costs a page fault. Without a warm-up, whichever
	// row came first would measure that one-off cost.
	for _, s := range sides {
		rateFor(b, slices.Repeat([]caller{s.caller(b, "sign-p256", s.servers)}, 32), scaled(3*time.Second))
	}

	for _, name := range rows {
		for _, callers := range []int{1, 32} {
			row(b, fmt.Sprintf("%s=%d", name, callers), func(b *testing.B) {
				name, throughAgent := strings.CutPrefix(name, "agent-")
				settle := func() {}
				if name == "create" {
					bao.awaitHealthy() // until then its leader is the only voter
					settle = func() { clusters.awaitLoaded(b) }
				}
				open := map[string][]caller{}
				connect := func(side string, s *transitSide, servers ...transit) {
					open[side] = slices.Repeat([]caller{s.caller(b, name, servers)}, callers)
					rateFor(b, open[side], scaled(50*time.Millisecond)) // opens the connections
				}
				for side, s := range sides {
					if p := clusters[side]; throughAgent && p != nil {
						connect(side, s, pooled(agentClient(p.startAgent(b))))
					} else {
						connect(side, s, s.servers...)
					}
				}
				if throughAgent {
					connect("openbao-proxy", sides["openbao"], bao.startProxy(b))
					// The agent and the proxy have just started. Warm up all sides, because an agent adapts its
					// threads and its garbage collector to the load only once a second.
					rateFor(b, slices.Concat(slices.Collect(maps.Values(open))...), scaled(3*time.Second))
				}
				if sign := library[name]; sign != nil && callers > 1 { // enough callers to keep every core busy
					open["library"] = slices.Repeat([]caller{sign}, callers)
				}
				byTurns(b, 5, open, func(side []caller) float64 {
					settle()
					return rateFor(b, side, 200*time.Millisecond)
				}, "openbao", "openbao-proxy", "library")
				clusters["this"].profile(b, open["this"])
			})
		}
	}
}

// libraryCallers returns, by the name of a row, a caller that computes the signatures of one request with Go's standard
// library alone, in the benchmark's own process.
func libraryCallers(b *testing.B) map[string]caller {
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	must(b, err)
	p256Key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(b, err)
	return map[string]caller{
		"sign-rsa": func(context.Context) error {
			pss := &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash} // the Transit port's default
			_, err := rsa.SignPSS(rand.Reader, rsaKey, crypto.SHA256, benchDigest[:], pss)
			return err
		},
		"batch-sign-p256": func(context.Context) error {
			for range transitBatchSize {
				if _, err := ecdsa.SignASN1(rand.Reader, p256Key, benchDigest[:]); err != nil {
					return err
				}
			}
			return nil
		},
	}
}

// transitFields are those of all requests.
type transitFields struct {
	Type       string          `json:"type,omitempty"`
	KeySize    int             `json:"key_size,omitempty"`
	Input      []byte          `json:"input,omitempty"`
	Plaintext  []byte          `json:"plaintext,omitempty"`
	Ciphertext string          `json:"ciphertext,omitempty"`
	Signature  string          `json:"signature,omitempty"`
	Batch      []transitFields `json:"batch_input,omitempty"`
}

// transitOperation is a request, and a text that its result must have.
type transitOperation struct {
	path string
	body *transitFields // nil for GET
	want string
}

// transitSide is one cluster.
type transitSide struct {
	servers    []transit
	operations map[string]transitOperation
	names      keyNames
}

// pooled lets a client keep a connection for each caller.
func pooled(t transit) transit {
	over := t.http.Transport.(*http.Transport)
	over.MaxIdleConnsPerHost, over.DisableCompression = 64, true
	return t
}

func newTransitSide(b *testing.B, c serverCertificate, token string, addresses ...string) *transitSide {
	s := &transitSide{}
	for _, address := range addresses {
		s.servers = append(s.servers, pooled(c.client(b, address, token)))
	}
	// prepare asks every server, so that each has the key before the first row.
	prepare := func(path string, body transitFields) transitFields {
		var answer struct{ Data transitFields }
		for _, server := range s.servers {
			proctest.Eventually(b, server.url+" takes "+path, func(ctx context.Context) error {
				return server.call(ctx, http.MethodPost, "transit/"+path, body, &answer)
			})
		}
		return answer.Data
	}
	value := bytes.Repeat([]byte("v"), 64)
	encoded, _ := json.Marshal(value)
	input, plain := transitFields{Input: value}, transitFields{Plaintext: value}
	prepare("keys/ed", transitFields{Type: "ed25519"})
	prepare("keys/rsa", transitFields{Type: "rsa-2048"})
	prepare("keys/mac", transitFields{Type: "hmac", KeySize: 32})
	prepare("hmac/mac", input)
	encrypted, signed := prepare("encrypt/encrypts", plain), prepare("sign/signs", input)
	const signature, ciphertext = `"signature":"vault:v1:`, `"ciphertext":"vault:v1:`
	s.operations = map[string]transitOperation{
		"sign-p256":     {"sign/signs", &input, signature},
		"sign-ed25519":  {"sign/ed", &input, signature},
		"sign-rsa":      {"sign/rsa", &input, signature},
		"verify":        {"verify/signs", &transitFields{Input: value, Signature: signed.Signature}, `"valid":true`},
		"encrypt":       {"encrypt/encrypts", &plain, ciphertext},
		"encrypt-large": {"encrypt/encrypts", &transitFields{Plaintext: make([]byte, 128<<10)}, ciphertext},
		"decrypt":       {"decrypt/encrypts", &encrypted, `"plaintext":` + string(encoded)},
		"rewrap":        {"rewrap/encrypts", &encrypted, ciphertext},
		"hmac":          {"hmac/mac", &input, `"hmac":"vault:v1:`},
		"datakey":       {"datakey/plaintext/encrypts", &transitFields{}, ciphertext},
		"read":          {"keys/signs", nil, "BEGIN PUBLIC KEY"},
		"create":        {"keys/", &transitFields{Type: "ecdsa-p256"}, "BEGIN PUBLIC KEY"},
	}
	return s
}

// caller checks one answer of each server. It returns a caller that asks them in rotation, as a load balancer does, and
// checks only the status.
func (s *transitSide) caller(b *testing.B, name string, servers []transit) caller {
	name, batch := strings.CutPrefix(name, "batch-")
	op, results := s.operations[name], 1
	if batch {
		results = transitBatchSize
		op.body = &transitFields{Batch: slices.Repeat([]transitFields{*op.body}, results)}
	}
	method, content := http.MethodGet, []byte(nil)
	if op.body != nil {
		method = http.MethodPost
		content, _ = json.Marshal(op.body) // its types cannot fail
	}
	var turn atomic.Int64
	send := func(ctx context.Context, answer io.Writer) error {
		to := servers[int(turn.Add(1))%len(servers)]
		url := to.url + "/v1/transit/" + op.path
		if name == "create" {
			url += s.names.next()
		}
		request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(content))
		if err != nil {
			return err
		}
		request.Header.Set("Content-Type", api.TypeJSON)
		return to.copy(answer, request)
	}
	for range servers {
		var answer strings.Builder
		must(b, send(b.Context(), &answer))
		if text := answer.String(); strings.Count(text, op.want) != results || strings.Contains(text, `"error":`) {
			b.Fatalf("%s must answer %d times with %s, and without an error: %.500s", op.path, results, op.want, text)
		}
	}
	return func(ctx context.Context) error { return send(ctx, io.Discard) }
}
