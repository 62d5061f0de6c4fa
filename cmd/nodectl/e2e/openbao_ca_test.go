package e2e

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The commands that the page leaves to OpenBao's own manual.
const (
	openBaoRole = `bao write pki/roles/web allowed_domains=example.org allow_subdomains=true key_type=ec max_ttl=720h \
    allow_localhost=false allow_ip_sans=false
`
	openBaoACME = `bao secrets tune -allowed-response-headers=Link -allowed-response-headers=Location \
    -allowed-response-headers=Replay-Nonce pki
bao write pki/config/cluster path="$BAO_ADDR/v1/pki"
bao write pki/config/acme enabled=true allowed_roles=web default_directory_policy=role:web
`
	openBaoIssue = `bao write -field=certificate pki/issue/web common_name=www.example.org ttl=1h > www.pem
openssl verify -CAfile ca-1.pem www.pem
`
	openBaoSwitchToken = `bao patch sys/external-keys/configs/keycustodian token=@openbao-2.token
rm openbao-2.token
`
	openBaoSecondRoot = `bao write sys/external-keys/configs/keycustodian/keys/ca-2 name=ca-2 version=1
bao write -f sys/external-keys/configs/keycustodian/keys/ca-2/grants/pki
bao write -field=certificate pki/root/rotate/kms external_key_ref=keycustodian:ca-2 \
    issuer_name=ca-2 common_name="Example CA 2" ttl=87600h > ca-2.pem
`
)

// The CA of docs/integration/agent-vault.md issues certificates through its PKI API and through ACME. It still does so
// after a change of its token, a replaced device, a restore, a rotation of its key and the move to a new key.
func TestOpenBaoCAPage(t *testing.T) {
	testtier.Release(t)
	testtier.Programs(t, "curl", "nginx", "openssl")
	program := os.Getenv(openBaoVariable)
	if program == "" {
		t.Fatalf("set %s to the path of bao", openBaoVariable)
	}
	program, err := filepath.Abs(program)
	must(t, err)
	bao := startDevOpenBao(t, program)
	if !hasExternalKeys(t, bao) {
		t.Skipf("%s has no external keys: set %s to a build that has them, such as the one that "+
			"docs/integration/agent-vault.md names", program, openBaoVariable)
	}

	ca := newOpenBaoCA(t, program, bao)
	ca.create()
	ca.checkPermissions()
	ca.extendExpiredToken()
	ca.replaceToken()
	ca.replaceLostDevice()
	ca.restoreCluster()
	ca.recoverFromRotation()
	ca.moveToNewKey()
	ca.page.end()
}

// startDevOpenBao starts a server in development mode on loopback, and returns a client with its root token.
func startDevOpenBao(t *testing.T, program string) transit {
	address := proctest.FreeAddress(t)
	bao := transit{&http.Client{}, "http://" + address, "root"}
	server := exec.CommandContext(t.Context(), program, "server", "-dev", "-dev-no-store-token",
		"-dev-root-token-id="+bao.token, "-dev-listen-address="+address)
	var log strings.Builder
	server.Env, server.Stderr, server.SysProcAttr = []string{"HOME=" + t.TempDir()}, &log, devcmd.ChildAttributes()
	must(t, proctest.StartChild(server))
	t.Cleanup(func() {
		if server.Wait(); t.Failed() {
			t.Logf("log of OpenBao:\n%s", &log)
		}
	})
	proctest.Eventually(t, "OpenBao accepts its root token", func(ctx context.Context) error {
		_, err := bao.send(ctx, http.MethodGet, "auth/token/lookup-self", nil)
		return err
	})
	return bao
}

// hasExternalKeys reports whether the server's OpenAPI document has the route for external keys.
func hasExternalKeys(t *testing.T, bao transit) bool {
	var document struct{ Paths map[string]any }
	must(t, bao.call(t.Context(), http.MethodGet, "sys/internal/specs/openapi", nil, &document))
	if document.Paths["/sys/mounts"] == nil {
		t.Fatal("OpenBao's OpenAPI document does not describe the routes below /sys")
	}
	return document.Paths["/sys/external-keys/configs/{config}"] != nil
}

// openBaoCA is a deployment behind nginx, with an OpenBao whose administrator follows the page.
type openBaoCA struct {
	*repair
	alice, admin *place
	certificate  serverCertificate
	ports        []string // the Transit ports of the three nodes
	balancer     string   // the address that stands for keys.example.org:8200
	acme         *acmeClient
	root         string // the file with the certificate of the current issuer
}

func newOpenBaoCA(t *testing.T, program string, bao transit) *openBaoCA {
	d := deploy(t)
	ca := &openBaoCA{
		repair: &repair{d, readPage(t, "integration/agent-vault.md")}, alice: d.at("alice"), admin: d.at("admin"),
		certificate: newServerCertificate(t), acme: newACMEClient(t, bao.url+"/v1/pki/acme/directory"), root: "ca-1.pem",
	}
	const openPort = `printf 'transit-listen: %s\napi-cert: %[2]s\napi-cert-key: %[2]s\n' >> /etc/keycustodian/config.yaml
systemctl restart keycustodian`
	for _, name := range []string{"a", "b", "c"} {
		node := d.at(name)
		node.run(fmt.Sprintf(openPort, node.transitAddress, ca.certificate.file))
		ca.awaitMember(name)
		ca.ports = append(ca.ports, node.transitAddress)
	}
	ca.balancer, _ = startBalancer(t, ca.ports, ca.certificate, nil)

	must(t, os.Symlink(program, filepath.Join(d.dir, "bao")))
	must(t, os.WriteFile(ca.admin.path("fullchain.pem"), []byte(ca.certificate.pem), 0o600))
	ca.admin.run("export BAO_ADDR=" + bao.url + " BAO_TOKEN=" + bao.token)
	return ca
}

// approve runs Alice's commands with Bob's approval, and returns her output.
func (ca *openBaoCA) approve(commands string) string {
	ca.t.Helper()
	j := ca.alice.start(commands).await(regexp.MustCompile(`waiting for approvals.*\n`))
	return j.approvedBy(ca.at("bob"), "nodectl approve ID")
}

// checkCommands returns the commands of the page that issue a certificate and verify it, for the current issuer.
func (ca *openBaoCA) checkCommands() string {
	return strings.ReplaceAll(openBaoIssue, "ca-1.pem", ca.root)
}

// checkIssues checks that the PKI API and ACME issue certificates that openssl accepts.
func (ca *openBaoCA) checkIssues() {
	ca.t.Helper()
	ca.admin.run(ca.checkCommands())
	ca.must(os.WriteFile(ca.admin.path("acme.pem"), ca.acme.obtainCertificate("acme.example.org"), 0o600))
	ca.admin.run("openssl verify -CAfile " + ca.root + " -verify_hostname acme.example.org acme.pem")
}

// checkFails checks that OpenBao issues no certificate, and that its error has the symptom.
func (ca *openBaoCA) checkFails(symptom string) {
	ca.t.Helper()
	output, err := ca.admin.start(ca.checkCommands()).result()
	if err == nil {
		ca.t.Fatalf("OpenBao has issued a certificate, want an error with %q", symptom)
	}
	ca.says(output, symptom)
}

// create follows the page, and adds a role and ACME.
func (ca *openBaoCA) create() {
	guide := ca.page
	for _, recipe := range []string{"call()", "sops encrypt", "cosign"} {
		guide.next(recipe) // see TestAgent
	}
	guide.skipOutput("agent-vault-encrypt")
	ca.alice.run(guide.next("key create"))
	ca.approve(guide.next("client add"))
	ca.alice.carry(ca.admin, "openbao-1.token")
	ca.admin.run(strings.Replace(guide.next("plugin=transit"), "keys.example.org:8200", ca.balancer, 1))
	ca.admin.run(openBaoRole + openBaoACME)
	ca.says(ca.admin.run(openBaoIssue), "www.pem: OK")
	for _, names := range []string{"common_name=localhost", "common_name=www.example.org ip_sans=192.0.2.7"} {
		if _, err := ca.admin.start("bao write pki/issue/web ttl=1h " + names).result(); err == nil {
			ca.t.Errorf("the role issued a certificate for %s", names)
		}
	}

	ca.admin.run("bao write pki/config/acme dns_resolver=" + ca.acme.resolver)
	ca.checkIssues()
	ca.admin.carry(ca.alice, "ca-1.pem")
	ca.alice.run("nodectl key public openbao/ca-1 > ca-1.pub; openssl x509 -in ca-1.pem -noout -pubkey | diff - ca-1.pub")
}

// checkPermissions checks that the token can do nothing but sign with the CA's keys and read them.
func (ca *openBaoCA) checkPermissions() {
	ca.alice.run("nodectl key create openbao/unseal --type aes-256")
	ca.admin.carry(ca.alice, "fullchain.pem")
	const request = `echo "X-Vault-Token: $(cat openbao-1.token)" |
curl -sS --cacert fullchain.pem -H @- -o /dev/null -w '%%{http_code}' -X %s -d '%s' https://%s/v1/%s`
	for _, test := range []struct{ method, path, body, status string }{
		{"POST", "openbao/sign/ca-1", `{"input":"YQ=="}`, "200"},
		{"POST", "openbao/keys/ca-1/rotate", `{}`, "403"},
		{"POST", "openbao/keys/ca-1/config", `{"auto_rotate_period":"24h"}`, "403"},
		{"POST", "openbao/keys/ca-9", `{"type":"ecdsa-p256"}`, "403"},
		{"POST", "openbao/keys/ca-1/config", `{"deletion_allowed":true}`, "403"},
		{"POST", "openbao/encrypt/unseal", `{"plaintext":"YQ=="}`, "403"},
		{"POST", "db/sign/tables", `{"input":"YQ=="}`, "403"},
	} {
		status := ca.alice.run(fmt.Sprintf(request, test.method, test.body, ca.balancer, test.path))
		if status != test.status {
			ca.t.Errorf("%s %s: status %s, want %s", test.method, test.path, status, test.status)
		}
	}
}

func (ca *openBaoCA) extendExpiredToken() {
	ca.alice.run("nodectl client set openbao-1 --valid-for 1s")
	ca.admin.repeat(ca.checkCommands(), `client openbao-1 expired`)
	ca.approve(ca.page.next("client set"))
	ca.admin.repeat(ca.checkCommands(), `www.pem: OK`) // the other nodes may not have applied the change yet
}

// replaceToken replaces the token while another terminal issues certificates, none of which may fail.
func (ca *openBaoCA) replaceToken() {
	load := ca.admin.start(`until [ -e stop ]; do
bao write -field=serial_number pki/issue/web common_name=load.example.org ttl=1h > /dev/null; echo issued
done`).await(regexp.MustCompile("issued"))
	ca.approve(renamed(ca.page.find("client add"), "openbao-1", "openbao-2"))
	ca.alice.carry(ca.admin, "openbao-2.token")
	ca.admin.run(openBaoSwitchToken)
	ca.admin.run(ca.checkCommands())
	ca.alice.run("nodectl client remove openbao-1")
	ca.checkIssues()
	ca.admin.run("touch stop")
	load.wait()

	ca.alice.carry(ca.admin, "openbao-1.token", "openbao-2.token")
	ca.admin.run(renamed(openBaoSwitchToken, "openbao-2", "openbao-1"))
	ca.checkFails("no client has this token")
	ca.admin.run(openBaoSwitchToken)
}

// replaceLostDevice replaces the device of b, and then sends OpenBao's requests to that node alone.
func (ca *openBaoCA) replaceLostDevice() {
	ca.replaceDevice()
	ca.paste(`nodectl device replace --node b --reason "token broke" --wait # Alice
nodectl approve ID # Bob
`)
	ca.connectTo(ca.at("b").transitAddress)
	ca.checkIssues()
	ca.connectTo(ca.balancer)
}

func (ca *openBaoCA) connectTo(address string) {
	ca.admin.run("bao patch sys/external-keys/configs/keycustodian address=https://" + address)
}

// restoreCluster destroys all nodes, and restores the cluster at the same Transit ports. OpenBao is not changed.
func (ca *openBaoCA) restoreCluster() {
	ca.at("bob").run("rm -f custodians.backup")
	ca.alice.run("nodectl cluster backup --out custodians.backup")
	for _, name := range []string{"a", "b", "c"} {
		ca.at(name).destroy()
	}
	ca.checkFails("502 Bad Gateway")
	for _, path := range []string{"pki/crl/rotate", "pki/cert/ca"} {
		if _, err := ca.admin.start("bao read " + path).result(); err == nil {
			ca.t.Errorf("%s works without the cluster, but the page says that it fails", path)
		}
	}
	ca.admin.run(`bao read -field=certificate pki/cert/crl > crl.pem
openssl verify -CAfile ca-1.pem -crl_check -CRLfile crl.pem acme.pem`)

	r := ca.onNewMachines("d", "e", "f")
	flags := map[string]string{}
	for i, name := range r.machines {
		flags[name] = fmt.Sprintf("--transit-listen %s --api-cert %[2]s --api-cert-key %[2]s",
			ca.ports[i], ca.certificate.file)
	}
	r.setUpMachines(flags)
	r.restoreFromBackup()
	ca.checkIssues()
}

// recoverFromRotation rotates the key, and follows the page's way back. A second nginx stands for the reloaded one.
func (ca *openBaoCA) recoverFromRotation() {
	ca.alice.run("nodectl key schedule openbao/ca-1 --rotate-every 30d; nodectl key rotate openbao/ca-1")
	ca.checkFails("expected public key data of type string")
	ca.alice.start("nodectl key delete openbao/ca-1@2").approvedBy(ca.at("bob"), "nodectl approve ID")
	if _, err := ca.admin.start(ca.checkCommands()).result(); err == nil {
		ca.t.Error("deleting the new version has repaired the CA, but the page says that it does not")
	}

	const lineInServer = "proxy_http_version 1.1;"
	changes := map[string]string{lineInServer: lineInServer + "\n" + ca.page.find("rewrite")}
	ca.balancer, _ = startBalancer(ca.t, ca.ports, ca.certificate, changes)
	ca.connectTo(ca.balancer)
	ca.checkIssues()
	ca.alice.run("nodectl key schedule openbao/ca-1 --rotate-every 0")
	ca.alice.run("nodectl key rotate openbao/ca-1") // the line must also work while the newest version is enabled
	ca.checkIssues()
}

// moveToNewKey changes the issuer. The previous issuer must still sign its revocation list.
func (ca *openBaoCA) moveToNewKey() {
	ca.alice.run(renamed(ca.page.find("key create"), "ca-1", "ca-2"))
	ca.admin.run(openBaoSecondRoot)
	ca.admin.run(ca.checkCommands() + "mv www.pem previous.pem")
	ca.admin.run("bao write pki/root/replace default=ca-2")
	ca.root = "ca-2.pem"
	ca.checkIssues()

	ca.admin.run(`bao write pki/revoke certificate=@previous.pem
bao read -field=crl pki/issuer/ca-1/crl > crl.pem`)
	serial := strings.TrimSpace(ca.admin.run("openssl x509 -in previous.pem -noout -serial | cut -d= -f2"))
	ca.says(ca.admin.run("openssl crl -in crl.pem -CAfile ca-1.pem -noout -text"), "verify OK", serial)
}
