package main

import (
	"crypto/ed25519"
	"crypto/tls"
	_ "embed"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"time"
)

var (
	//go:embed common.sh
	commonScript string
	//go:embed setup.sh
	setupScript string
	//go:embed planned.sh
	plannedScript string
	//go:embed fenced.sh
	fencedScript string
	//go:embed applying.sh
	applyingScript string
	//go:embed solo.sh
	soloScript string
)

// planned makes a small cluster by plans, with tokens and logins. Its last plan is interrupted during a rekey.
func (m *generator) planned() { m.recordCluster("planned", setupScript+plannedScript) }

// fenced creates a cluster with required auditing, an off-site backup and a paper escrow. It was restored at one node,
// which has fenced the other two.
func (m *generator) fenced() { m.recordCluster("fenced", setupScript+fencedScript) }

// applying creates a cluster with a fetcher's directory. Its last plan, an apply, is interrupted.
func (m *generator) applying() { m.recordCluster("applying", setupScript+applyingScript) }

// solo creates a cluster of one node and one person, with the formats of command version 14. It also saves the node's
// file running-time, and the file in which a KMS plugin has recorded the version of one key.
func (m *generator) solo() {
	m.recordCluster("solo", soloScript)
	m.writeFile("files/running-time", awaitFile(filepath.Join(m.work, "solo/D/node-1/data/running-time")))
	states, err := filepath.Glob(filepath.Join(m.work, "solo/agent/kms.json.*"))
	check(err)
	if len(states) != 1 {
		panic(fmt.Errorf("the KMS plugin wrote the state files %q, want one", states))
	}
	m.writeFile("files/"+filepath.Base(states[0]), awaitFile(states[0]))
}

// recordCluster runs a script that sets up a cluster, and writes its directory to NAME.tar.gz.
func (m *generator) recordCluster(name, script string) {
	c := &devCluster{generator: m, dir: filepath.Join(m.work, name)}
	check(os.MkdirAll(c.at("D"), 0o700))
	issuer := c.startIssuer()
	defer issuer.Close()
	m.run("env", "-C", c.dir, "PATH="+m.work+":"+os.Getenv("PATH"),
		"bash", "-euxo", "pipefail", "-c", commonScript+script, "bash", issuer.URL)
	c.packAll(name + ".tar.gz")
}

// startIssuer serves the keys of a JWT issuer. It writes them, a JWT, and its certificate, which the nodes use too.
func (c *devCluster) startIssuer() *httptest.Server {
	encode := base64.RawURLEncoding.EncodeToString
	public, private, err := ed25519.GenerateKey(nil)
	check(err)
	keys := fmt.Appendf(nil, `{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": %q}]}`, encode(public))
	key := c.run("openssl", "genpkey", "-algorithm", "ed25519")
	check(os.WriteFile(c.at("D/api.key"), key, 0o600))
	chain := c.run("openssl", "req", "-x509", "-key", c.at("D/api.key"), "-subj", "/CN=sample", "-days", "7300",
		"-addext", "subjectAltName=IP:127.0.0.1")
	check(os.WriteFile(c.at("D/api.crt"), chain, 0o600))
	certificate, err := tls.X509KeyPair(chain, key)
	check(err)
	issuer := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Write(keys)
	}))
	issuer.TLS = &tls.Config{Certificates: []tls.Certificate{certificate}}
	issuer.StartTLS()
	claims := fmt.Appendf(nil, `{"iss": %q, "aud": "keycustodian", "sub": "shop", "exp": %d}`,
		issuer.URL, time.Now().AddDate(20, 0, 0).Unix())
	signed := encode([]byte(`{"alg": "EdDSA"}`)) + "." + encode(claims)
	check(os.WriteFile(c.at("jwks.json"), keys, 0o600))
	check(os.WriteFile(c.at("jwt"), []byte(signed+"."+encode(ed25519.Sign(private, []byte(signed)))), 0o600))
	return issuer
}

// attested makes the folder of a node whose emulated card has generated a key, and the key's attestation bundle.
func (m *generator) attested() {
	dir := filepath.Join(m.work, "attested")
	m.run("go", "run", "./dev/samples/attested", m.program, dir)
	m.pack("attested.tar.gz", dir, ".")
}
