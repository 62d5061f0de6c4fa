package e2e

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testissuer"
	"github.com/keycustodian/keycustodian/dev/testtier"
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
	followApplyPage(d)
	revokeStolenOperator(d)
	revokeStolenClient(d)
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
	expectWords(d.t, billing.run(guide.next("client new")), "wrote billing.pem .* [0-9a-f]{64}")
	billing.carry(alice, "billing.pem.pub")
	alice.carry(billing, "cluster.json")

	added, review := approveAsBob(d, guide.next("client add"), "nodectl approve ID")
	expectWords(d.t, added, "added user billing")
	expectWords(d.t, review, "fingerprint [0-9a-f]{64} role user prefixes billing/ verbs sign,list")
	sign := guide.next("key sign")
	expectWords(d.t, billing.run("echo 'invoice 1' > invoice.txt\n"+sign), "signed by billing/invoices@1")

	replaceTokenWithLogin(d, guide)

	expectWords(d.t, alice.run(guide.next("client limit")), `billing/\* 100/1h`)
	changed, _ := approveAsBob(d, guide.next("client set"), "nodectl approve ID")
	expectWords(d.t, changed, "billing gets the verbs: verify .*billing now expires.* 100/1h")
	expectWords(d.t, alice.run(guide.next("client remove")), "removed the client's limit on billing/")
	billing.repeat("rm -f invoice.sig\n"+sign, `belongs\s+to\s+no\s+client`)
	guide.end()
}

// replaceTokenWithLogin follows the sections of the clients page on tokens and logins.
func replaceTokenWithLogin(d *deployment, guide *page) {
	alice, shop, node := d.at("alice"), d.at("shop"), d.at("a")
	added, _ := approveAsBob(d, guide.next("--token"), "nodectl approve ID")
	expectWords(d.t, added, "added user shop-token .* the token is in shop.token")
	alice.carry(shop, "shop.token", "fullchain.pem")
	// A place retains variables, but not functions.
	call := node.directRequest(`call() {
    echo "X-Vault-Token: $VAULT_TOKEN" |
        curl -sS --cacert fullchain.pem -H @- -d "$2" "https://10.0.0.1:8200/v1/$1"
}
`)
	expectWords(d.t, shop.run(call+`export VAULT_TOKEN=$(cat shop.token)
call transit/keys/shop-orders '{"type":"aes256-gcm96"}' | jq -r '.errors // .data.name'
call transit/encrypt/shop-orders '{"plaintext":"c2VjcmV0"}' | jq -r '.errors // .data.ciphertext' | tee order.enc`),
		"^shop-orders vault:v1:")

	issuer, claims := testissuer.New("RS256"), testissuer.ClaimsOf("system:serviceaccount:shop:web")
	claims["iss"], claims["aud"] = "https://issuer.example", []string{"keycustodian"}
	d.must(os.WriteFile(alice.path("jwks.json"), issuer.JWKS(), 0o600))
	d.must(os.WriteFile(shop.path("shop.jwt"), []byte(issuer.Sign(claims)), 0o600))
	_, review := approveAsBob(d, guide.next("--issuer"), "nodectl approve ID")
	expectWords(d.t, review, `issuer https://issuer.example audience keycustodian claim "sub" = "system:serviceaccount:shop:web"`)
	const printLength = `jq -r '.errors // "valid for \(.auth.lease_duration) seconds"' session.json`
	shop.repeat(node.directRequest(guide.next("auth/jwt/login"))+printLength, "valid for 900 seconds")

	alice.run("nodectl client remove shop-token")
	decrypt := call + `call transit/decrypt/shop-orders "{\"ciphertext\":\"$(cat order.enc)\"}" |
    jq -r '.errors // (.data.plaintext | @base64d)'`
	expectWords(d.t, shop.run(decrypt), "^secret$")
	shop.repeat("VAULT_TOKEN=$(cat shop.token)\n"+decrypt, "no client has this token")
}

func followApplyPage(d *deployment) {
	guide, alice := readPage(d.t, "tasks/apply.md"), d.at("alice")
	alice.run(guide.next("nodectl export"))
	alice.run("nodectl client new --out reports.pem")
	example := regexp.MustCompile("(?s)```yaml\n(.*?) *```").FindStringSubmatch(guide.content)[1]
	example = regexp.MustCompile(`(?m)^   `).ReplaceAllString(example, "") // it is inside a numbered step
	d.must(os.WriteFile(alice.path("custodian.yaml"), []byte(example), 0o600))

	diff := guide.next("--diff")
	expectWords(d.t, alice.run(strings.TrimSpace(diff)+" || test $? = 7"), "4 differences; nothing was changed")
	applied := alice.start(guide.next("nodectl apply")).approvedBy(d.at("bob"), "nodectl approve ID")
	expectWords(d.t, applied, "step 1 set the approval rule of key ca/root .* is done: 4 of 4 steps")
	alice.repeat(diff, "no changes")
	guide.end()
}

// revokeStolenOperator removes the operator Carol, so it runs after the pages that name her.
func revokeStolenOperator(d *deployment) {
	guide, alice, carol := readPage(d.t, "repair/stolen.md"), d.at("alice"), d.at("carol")
	for _, name := range []string{"carol", "app"} {
		alice.carry(d.at(name), "cluster.json")
		d.at(name).run("export NODECTL_CLUSTER=cluster.json NODECTL_KEY=" + name + ".pem\nnodectl cluster refresh")
	}
	carol.run("nodectl key create planted --type ecdsa-p256\nnodectl key disable db/tables")

	removal := alice.start(guide.find("operator remove")).approvedBy(d.at("bob"), "nodectl approve ID")
	expectWords(d.t, removal, "carol will still have an escrow share .* 2 of 2 must approve")
	awaitRevocation(carol)
	made := alice.repeat("nodectl operator made carol", `former\s+operator`)
	expectWords(d.t, made, "disabled key db/tables .* key planted")
	alice.run(guide.find("nodectl audit"))
	alice.run("nodectl client list\nnodectl cluster token list\nnodectl key list\nnodectl cluster status")
	alice.run("nodectl key enable db/tables")
	d.at("app").repeat("nodectl key sign db/tables --in tables.txt --out again.sig", "signed by")
	expectWords(d.t, alice.run("nodectl operator list"), `FINGERPRINT( (alice|bob) \w+){2}$`)
}

// awaitRevocation waits until the cluster refuses the key in the place's NODECTL_KEY.
func awaitRevocation(at *place) {
	at.site.t.Helper()
	at.repeat("nodectl cluster refresh || echo revoked", `(?m)^revoked$`)
}

// revokeStolenClient replaces the key pair of the client app, so it runs after the pages that use the old one.
func revokeStolenClient(d *deployment) {
	guide, alice, app := readPage(d.t, "repair/stolen.md"), d.at("alice"), d.at("app")
	app.run("nodectl key create db/planted --type ecdsa-p256")

	expectWords(d.t, alice.run(guide.find("client remove")), "removed app")
	awaitRevocation(app)
	alice.repeat(renamed(guide.find("nodectl audit"), "carol", "app"), `db/planted`)
	alice.run("nodectl ceremony list\nnodectl key list\nnodectl key disable db/planted")

	app.run("nodectl client new --out app-new.pem")
	app.carry(alice, "app-new.pem.pub")
	const add = "nodectl client add --name app --public app-new.pem.pub --prefix db/ --verbs create,sign,list"
	approveAsBob(d, add, "nodectl approve ID")
	const sign = "nodectl --key app-new.pem key sign db/tables --in tables.txt --out new.sig"
	app.repeat(sign, "signed by")
	app.repeat("rm -f new.sig\n"+strings.Replace(sign, "app-new.pem", "app.pem", 1), `belongs\s+to\s+no\s+client`)
}
