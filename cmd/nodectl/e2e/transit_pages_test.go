package e2e

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/base64"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// docs/getting-started/use-a-key.md works as it is pasted. Then hvac runs the scenario that it runs at the agent, and logs in as the
// clients of docs/integration/move-from-vault.md. Only the last step uses an agent.
func TestUseAKey(t *testing.T) {
	testtier.Programs(t, "curl", "jq", "/usr/bin/python3")
	testtier.Files(t, "/usr/lib/python3/dist-packages/hvac/__init__.py")
	t.Parallel()
	s, use, move := newSite(t), readPage(t, "getting-started/use-a-key.md"), readPage(t, "integration/move-from-vault.md")
	first, second := s.at("first"), s.at("second")
	save := func(name string, content []byte) { s.must(os.WriteFile(second.path(name), content, 0o600)) }
	read := func(path string) []byte {
		content, err := os.ReadFile(path)
		s.must(err)
		return content
	}
	s.must(os.Symlink("/usr/bin/python3", filepath.Join(s.dir, "python3"))) // hvac is a package of Debian's Python
	goEnv, err := exec.Command("go", "env", "GOROOT", "GOCACHE").Output()   // so that go run compiles only the program
	s.must(err)
	goRoot, goCache, _ := strings.Cut(strings.TrimSpace(string(goEnv)), "\n")
	goFlags := os.Getenv("GOFLAGS") + " " + proctest.Trimpath() + " -modfile="
	second.run("export PATH=" + words.ShellQuote(goRoot+"/bin") + ":$PATH GOCACHE=" + words.ShellQuote(goCache) +
		" GOFLAGS=" + words.ShellQuote(goFlags))
	second.run("go telemetry off")
	program := regexp.MustCompile("(?s)`([\\w.]+)`:\n\n```python\n(.*?)```")
	for _, file := range program.FindAllSubmatch(read(filepath.Join(docs, use.name)), -1) {
		save(string(file[1]), file[2])
	}

	use.next("export VAULT_ADDR") // TestTheFirstTokenWorksAtAReplacedNode runs it
	first.start("nodectl dev --transit --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
	second.run(". /tmp/tutorial/transit.env")
	use.shows("use-curl", second.run(use.next("curl")))
	save("main.go", read("testdata/transit_client/main.go"))
	for _, command := range []string{use.next("python3"), "go run main.go"} {
		if output := second.run(command); !regexp.MustCompile(`vault:v1:\S+\nsecret\n`).MatchString(output) {
			t.Errorf("%s does not print a ciphertext and its plaintext:\n%s", command, output)
		}
	}
	use.end()

	save("hvac_client.py", read("../../../node/transit/testdata/hvac_client.py"))
	second.run(`. /tmp/tutorial/env
		nodectl client add --name db --token --valid-for 1d --out db.token --prefix db/ --verbs all
		VAULT_TOKEN=$(cat db.token) python3 hvac_client.py`)

	issuer := testissuer.New("RS256")
	save("jwks.json", issuer.JWKS())
	for _, account := range []string{"web", "other"} {
		claims := testissuer.ClaimsOf("system:serviceaccount:shop:" + account)
		claims["iss"], claims["aud"] = "https://issuer.example", []string{"keycustodian"}
		save(account+".jwt", []byte(issuer.Sign(claims)))
	}
	second.run(renamed(move.find("--token"), "invoices", "orders"))
	// This issuer has no server, so its keys are pinned, as the page says for that case.
	addLogin := renamed(move.find("--issuer"), "invoices", "orders")
	second.run(strings.Replace(addLogin, "--discovery-url https://issuer.example", "--issuer-keys jwks.json", 1))
	save("hvac_logins.py", read("testdata/hvac_logins.py"))
	second.run("python3 hvac_logins.py")

	// TestAgent runs the other recipes of this page.
	atAgent := readPage(t, "integration/agent-vault.md")
	save("encrypt.sh", []byte(atAgent.find("call()")))
	atAgent.shows("agent-vault-encrypt", second.run("nodectl agent --protocols vault -- sh encrypt.sh 2> agent.log"))
}

// followTransitPage sends the page's requests directly to a node. TestRollingRestartBehindNginx tests the balancer.
func followTransitPage(d *deployment) {
	guide, app, node := readPage(d.t, "integration/transit.md"), d.at("app"), d.at("a")
	app.repeat(node.directRequest(guide.next("sys/health")), `^200\n$`)
	guide.next("proxy_pass")
	const encrypt = `echo "X-Vault-Token: $(cat web.token)" |
    curl -sS --cacert fullchain.pem -H @- -d '{"plaintext":"c2VjcmV0"}' \
        https://keys.example.org:8200/v1/transit/encrypt/orders |
    jq -r '.errors // .data.ciphertext'
`
	if output := app.run(node.directRequest(encrypt)); !strings.HasPrefix(output, "vault:v1:") {
		d.t.Errorf("the node returned no ciphertext: %s", output)
	}
	guide.next("RENEWED_LINEAGE") // certbot's hook; TestTheCertificateOfTheAPIIsRenewed replaces the files itself
	guide.end()
}

// followMoveFromVaultPage imports a key in the format of Vault's export, and decrypts a ciphertext in Vault's format.
func followMoveFromVaultPage(d *deployment) {
	guide, alice, billing := readPage(d.t, "integration/move-from-vault.md"), d.at("alice"), d.at("billing")
	guide.next("vault list")  // see TestCheckOfTheOldServer
	guide.next("vault write") // see followVaultImportPage

	key := make([]byte, 32)
	rand.Read(key)
	block, err := aes.NewCipher(key)
	d.must(err)
	gcm, err := cipher.NewGCMWithRandomNonce(block)
	d.must(err)
	encode := base64.StdEncoding.EncodeToString
	ciphertext := "vault:v1:" + encode(gcm.Seal(nil, nil, []byte("invoice 1"), nil))
	export := `{"data":{"name":"invoices","type":"aes256-gcm96","keys":{"1":"` + encode(key) + `"}}}`
	d.must(os.WriteFile(billing.path("oldest.enc"), []byte(ciphertext), 0o600))
	d.must(os.WriteFile(alice.path("export.json"), []byte(export), 0o600))
	alice.start("nodectl key import transit/invoices export.json --wait").approvedBy(d.at("bob"), "nodectl approve ID")

	approveAsBob(d, guide.next("--token"), "nodectl approve ID")
	guide.next("--issuer") // see TestUseAKey
	alice.carry(billing, "billing.token", "fullchain.pem")
	billing.repeat(d.at("a").directRequest(guide.next("oldest.enc")), `^invoice 1\n$`)
	guide.end()
}

// testdata/old_keys.json stands in for the server. It has the answers of OpenBao 2.6.2, without the versions.
func TestCheckOfTheOldServer(t *testing.T) {
	testtier.Programs(t, "jq")
	t.Parallel()
	const vault = `vault() {
		if [ $1 = list ]; then jq -s 'map(.data.name)'; else jq --arg n "${3##*/}" 'select(.data.name == $n)'; fi <testdata/old_keys.json
	}
	`
	want := `chacha: STOP, type chacha20-poly1305
convergent: STOP, convergent
mac: ok
mac-100: STOP, size
Orders: rename, another name differs only in case
orders: rename, another name differs only in case
raised: lower min_decryption_version first
trimmed: ok
upserted: STOP, derived
x509-CA-A: ok
` + strings.Repeat("z", 121) + ": rename, too long or invalid\n"
	guide := readPage(t, "integration/move-from-vault.md")
	check := guide.next("vault list")
	said, err := exec.Command("sh", "-c", vault+check).CombinedOutput()
	if err != nil || string(said) != want {
		t.Errorf("%v\n%s", err, said)
	}
	check = strings.Replace(check, "mount=transit", "mount=Prod", 1)
	said, err = exec.Command("sh", "-c", vault+check).CombinedOutput()
	if err != nil || !strings.Contains(string(said), "mac: rename") {
		t.Errorf("a mount that begins with a capital: %v\n%s", err, said)
	}
}
