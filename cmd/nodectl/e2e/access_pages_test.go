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
	guide.shows("clients-set", changed, `100/1h \d+`) // the responding node may not have the latest count
	guide.shows("clients-remove", alice.run(guide.next("client remove")))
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
	guide.shows("tokens-session", shop.repeat(node.directRequest(guide.next("auth/jwt/login")), "valid for 900 seconds"))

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
	guide.shows("apply-check", alice.repeat(guide.next("--diff"), "no changes"))
	guide.end()
}

// followStolenCredentialsPage removes the operator Carol and the client app, so it runs after the pages that use them.
func followStolenCredentialsPage(d *deployment) {
	guide, alice, carol := readPage(d.t, "repair/stolen-credentials.md"), d.at("alice"), d.at("carol")
	d.at("dave").run("nodectl client new --out dave.pem")
	d.at("dave").carry(alice, "dave.pem.pub")
	approveAsBob(d, "nodectl client add --name dave --public dave.pem.pub --role approver --wait", "nodectl approve ID")
	for _, name := range []string{"carol", "dave", "app"} {
		alice.carry(d.at(name), "cluster.json")
		d.at(name).run("export NODECTL_CLUSTER=cluster.json NODECTL_KEY=" + name + ".pem\nnodectl cluster refresh")
	}
	awaitRevocation := func(name string) { d.at(name).repeat("nodectl cluster refresh || echo revoked", `(?m)^revoked$`) }
	carol.run("nodectl key create planted --type ecdsa-p256\nnodectl key disable db/tables")

	removal := alice.start(guide.next("operator remove"))
	guide.shows("credentials-remove", removal.approvedBy(d.at("bob"), guide.next("approve ID")))
	awaitRevocation("carol")
	guide.shows("credentials-made", alice.repeat(guide.next("operator made"), `former\s+operator`))
	alice.run(guide.next("nodectl audit"))
	alice.run(guide.next("key enable"))
	d.at("app").repeat("nodectl key sign db/tables --in tables.txt --out again.sig", "signed by")
	guide.shows("credentials-operators", alice.run(guide.next("operator list")))

	alice.run(guide.next("key rule list"))
	for _, name := range []string{"dave", "app"} {
		alice.run(guide.next("client remove " + name))
		awaitRevocation(name)
	}
	guide.end()
}
