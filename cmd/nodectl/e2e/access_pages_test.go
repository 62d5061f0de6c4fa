package e2e

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testissuer"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// The operators of docs/getting-started/deploy.md follow the pages that grant and revoke the access of programs.
func TestAccessPages(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "curl", "jq")
	t.Parallel()
	s := newSite(t)
	s.transit = true
	d := s.deploy()
	d.narrow = true
	followTransitPage(d)
	followClientsPage(d)
	followTokensPage(d)
	followApplyPage(d)
	followStolenCredentialsPage(d)
	followStolenClientPage(d)
	followMoveFromVaultPage(d)
}

// approveAsBob runs Alice's command, and Bob's once hers is waiting. It returns the output of both.
func approveAsBob(d *deployment, request, approve string) (requested, review string) {
	d.t.Helper()
	waiting := d.at("alice").start(request).await(regexp.MustCompile(`waiting for approvals.*\n`))
	review = d.at("bob").run(approve)
	return waiting.wait(), review
}

func followClientsPage(d *deployment) {
	guide, alice, billing := readPage(d.t, "tasks/clients.md"), d.at("alice"), d.at("billing")
	guide.shows("clients-new", billing.run(guide.next("client new")))
	billing.carry(alice, "billing.pem.pub")
	alice.carry(billing, "cluster.json")

	added, review := approveAsBob(d, guide.next("client add"), guide.next("approve ID"))
	guide.shows("clients-add", added)
	guide.shows("clients-approve", review)
	guide.shows("clients-limit", alice.run(guide.next("client limit")))
	alice.run(guide.next("key create"))
	sign := guide.next("key sign")
	guide.shows("clients-sign", billing.run(sign))

	changed, _ := approveAsBob(d, guide.next("client set"), "nodectl approve ID")
	expectWords(d.t, changed, "billing gets the verbs: verify .*billing now expires.* 100/1h")
	expectWords(d.t, alice.run(guide.next("client remove")), "removed the client's limit on billing/")
	billing.repeat("rm -f invoice.sig\n"+sign, `belongs\s+to\s+no\s+client`)
	guide.end()
}

func followTokensPage(d *deployment) {
	guide, alice, shop, node := readPage(d.t, "tasks/tokens.md"), d.at("alice"), d.at("shop"), d.at("a")
	added, _ := approveAsBob(d, guide.next("--token"), "nodectl approve ID")
	guide.shows("tokens-add", added)
	alice.carry(shop, "shop.token", "fullchain.pem")
	use := node.directRequest(guide.next("call()"))
	guide.shows("tokens-use", shop.run(use))

	issuer, claims := testissuer.New("RS256"), testissuer.ClaimsOf("system:serviceaccount:shop:web")
	claims["iss"], claims["aud"] = "https://issuer.example", []string{"keycustodian"}
	d.must(os.WriteFile(alice.path("jwks.json"), issuer.JWKS(), 0o600))
	d.must(os.WriteFile(shop.path("shop.jwt"), []byte(issuer.Sign(claims)), 0o600))
	_, review := approveAsBob(d, guide.next("--issuer"), guide.next("approve ID"))
	guide.shows("tokens-login-review", review)
	guide.showsSettled("tokens-session", shop, node.directRequest(guide.next("auth/jwt/login")), "valid for 900 seconds")

	alice.run(guide.next("client remove"))
	call := regexp.MustCompile(`(?s)call\(\) \{.*?\n\}\n`).FindString(use) // a place retains variables, but not functions
	decrypt := call + guide.next("transit/decrypt")
	guide.shows("tokens-decrypt", shop.run(decrypt))
	shop.repeat("VAULT_TOKEN=$(cat shop.token)\n"+decrypt, "no client has this token")
	guide.end()
}

func followApplyPage(d *deployment) {
	guide, alice := readPage(d.t, "tasks/apply.md"), d.at("alice")
	alice.run(guide.next("nodectl export"))
	alice.run("nodectl client new --out reports.pem")
	example := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindStringSubmatch(guide.content)[1]
	d.must(os.WriteFile(alice.path("custodian.yaml"), []byte(example), 0o600))

	const approver = `operator \w+: [0-9a-f]{64}` // a rule's approvers are sorted by fingerprint
	guide.shows("apply-diff", alice.run(strings.TrimSpace(guide.next("--diff"))+" || test $? = 7"), approver)
	apply := alice.start(guide.next("nodectl apply"))
	guide.shows("apply-plan", apply.approvedBy(d.at("bob"), guide.next("approve ID")), approver)
	guide.showsSettled("apply-check", alice, guide.next("--diff"), "no changes")
	guide.end()
}

// followStolenCredentialsPage removes the operator Carol, so it runs after the pages that name her.
func followStolenCredentialsPage(d *deployment) {
	guide, alice, carol := readPage(d.t, "repair/stolen-credentials.md"), d.at("alice"), d.at("carol")
	for _, name := range []string{"carol", "app"} {
		alice.carry(d.at(name), "cluster.json")
		d.at(name).run("export NODECTL_CLUSTER=cluster.json NODECTL_KEY=" + name + ".pem\nnodectl cluster refresh")
	}
	carol.run("nodectl key create planted --type ecdsa-p256\nnodectl key disable db/tables")

	removal := alice.start(guide.next("operator remove"))
	guide.shows("credentials-remove", removal.approvedBy(d.at("bob"), guide.next("approve ID")))
	awaitRevocation(carol)
	guide.showsSettled("credentials-made", alice, guide.next("operator made"), `former\s+operator`)
	alice.run(guide.next("nodectl audit"))
	alice.run(guide.next("key enable"))
	d.at("app").repeat("nodectl key sign db/tables --in tables.txt --out again.sig", "signed by")
	guide.shows("credentials-operators", alice.run(guide.next("operator list")))
	guide.end()
}

// awaitRevocation waits until the cluster refuses the key in the place's NODECTL_KEY.
func awaitRevocation(at *place) {
	at.site.t.Helper()
	at.repeat("nodectl cluster refresh || echo revoked", `(?m)^revoked$`)
}

// followStolenClientPage replaces the key pair of the client app, so it runs after the pages that use the old one.
func followStolenClientPage(d *deployment) {
	guide, alice, app := readPage(d.t, "repair/stolen-client.md"), d.at("alice"), d.at("app")
	app.run("nodectl key create db/planted --type ecdsa-p256")

	guide.shows("stolen-client-remove", alice.run(guide.next("client remove")))
	awaitRevocation(app)
	changes := alice.repeat(guide.next("nodectl audit"), `db/planted`)
	guide.shows("stolen-client-audit", changes, `\b\d+ \d{4}-\S+`) // SEQ and TIME
	alice.run(guide.next("ceremony list"))
	alice.run(guide.next("key disable"))

	app.run(guide.next("client new"))
	app.carry(alice, "app-new.pem.pub")
	approveAsBob(d, guide.next("client add"), "nodectl approve ID")
	sign := guide.next("key sign")
	guide.showsSettled("stolen-client-sign", app, sign, "signed by")
	app.repeat("rm -f new.sig\n"+strings.Replace(sign, "app-new.pem", "app.pem", 1), `belongs\s+to\s+no\s+client`)
	guide.end()
}
