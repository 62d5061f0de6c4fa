package e2e

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// addClient makes a key for a client, and adds it.
func addClient(p *proctest.Cluster, name string, rights ...string) {
	p.T.Helper()
	p.Nodectl(nil, "client", "new", "--out", p.Path(name+".pem"))
	p.Nodectl(nil, append([]string{"client", "add", "--name", name, "--public", p.Path(name + ".pem.pub")}, rights...)...)
}

func writeInput(p *proctest.Cluster, name string, content []byte) string {
	p.T.Helper()
	if err := os.WriteFile(p.Path(name), content, 0o600); err != nil {
		p.T.Fatal(err)
	}
	return p.Path(name)
}

const approveIsOff = `document.querySelector("#review [data-do=approve]").disabled`

// usesARule compares files with what a client wants signed, and approves it.
func usesARule(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	p.Eventually("the cluster takes a rule", func(context.Context) error {
		if code, _, said := p.Try(nil, "key", "rule", "set", "release", "--approvals", "1", "--approvers", "alice", "--wait"); code != 0 {
			return errors.New(said)
		}
		return nil
	})
	p.Nodectl(nil, "key", "create", "release", "--type", "ecdsa-p256")
	addClient(p, "ci", "--prefix", "release", "--verbs", "sign,list")
	input := bytes.Repeat([]byte("version 2.0"), 200_000) // the page reads it in three pieces
	right, wrong := writeInput(p, "release.tar", input), writeInput(p, "other.tar", input[1:])
	sign := []string{"--key", p.Path("ci.pem"), "key", "sign", "release", "--in", right, "--out", p.Path("release.sig"), "--reason", "version 2.0"}
	if code, _, said := p.Try(nil, append(sign, "--no-wait")...); !strings.Contains(said, "nothing has changed yet") {
		p.T.Fatalf("exit %d, want a request for approval: %s", code, said)
	}
	b.Click("nav a", "Overview")
	b.AwaitText("#attention", "ci asks to sign with release")
	b.AwaitText("#findings", "")
	b.Await("!" + proctest.Visible("#findings", "nodectl approve"))
	b.CheckScreen("overview")
	b.Click("nav a", "Ceremonies")
	b.Select("#ceremony-filter select", "mine")
	b.Await(`document.querySelectorAll("#ceremony-list tbody tr").length === 1`)
	b.Click("#ceremony-list button", "")
	b.AwaitText("#review-title", "ci asks to sign with release@1: version 2.0")
	b.AwaitText("#review .strong", fmt.Sprintf("%x", sha256.Sum256(input)))
	b.Await(`!document.querySelector("#review :is(.alarm, mark, .notice)") && !` + approveIsOff)
	b.CheckScreen("key-use")
	b.DropFile("#review-title", wrong)
	b.AwaitText("#compared", "The file differs")
	b.Await(approveIsOff)
	b.Click("#review summary", "All details")
	b.CheckScreen("file-differs")
	b.ChooseFile("#compare input", right)
	b.AwaitText("#compared", "The file matches")
	b.Click("#review button", "Approve")
	b.AwaitText("#review-state", "You have approved it")
	b.Click("#review button", "Close")
	p.Nodectl(nil, append(sign, "--wait")...)
}

// waitsForApproval begins to delete the key that has a rule, and follows that to its ceremony.
func waitsForApproval(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	b.Click("nav a", "Keys")
	b.Click("#search [name=prefix]", "")
	b.Await(`(document.activeElement.select(), true)`)
	b.Write("rel")
	b.AwaitText("#key-list", "1 of alice")
	b.Click("#key-list button", "release")
	b.AwaitText("#key .lines", "1 of alice")
	b.Await(fmt.Sprintf(`document.querySelector("#key pre").innerText + "\n" === %q`, p.Nodectl(nil, "key", "public", "release")))
	b.CheckScreen("key-with-rule")
	b.Click("#key-buttons button", "Delete")
	b.AwaitText("#change", "permanently destroyed")
	b.Click("#change [name=typed]", "")
	b.Write("release")
	b.Press("Enter")
	b.AwaitText("#change .problem", "0 of 1 approval")
	b.CheckScreen("delete-waits")
	b.Click("#change .problem button", "Review")
	b.AwaitText("#review-title", "alice asks to")
	b.Click("#review button", "Close")
	b.Click("#change button", "Cancel")
	b.Click("#key-buttons button", "Close")
}

// showsOrdinaryText checks that Persian text stays legible, and that a direction override does not get through.
func showsOrdinaryText(b *proctest.Browser) {
	b.T.Helper()
	b.Await(`(import("/dom.js").then((m) => (window.sanitise = m.sanitise)), window.sanitise)`)
	b.Await(`sanitise("\u06cc\u200c\u062e\u202e") === "\u06cc \u062e\ufffd"`)
}

// hashesAsGo compares the page's hashes with Go's, at the lengths where the padding changes.
func hashesAsGo(b *proctest.Browser) {
	b.T.Helper()
	input := bytes.Repeat([]byte("\x00\xff\x80 seven"), 40)
	b.Await(fmt.Sprintf("(window.input = Uint8Array.from(atob(%q), (c) => c.charCodeAt(0)))", base64.StdEncoding.EncodeToString(input)))
	b.Await(`(import("/hash.js").then((m) => (window.digestOf = m.digestOf)), window.digestOf)`)
	for _, name := range []string{api.MD5, api.SHA1, api.SHA256, api.SHA384, api.SHA512} {
		hash, err := api.HashNamed(name)
		if err != nil {
			b.T.Fatal(err)
		}
		for _, length := range []int{0, 55, 56, 64, 111, 112, 128, len(input)} {
			want := hash.New()
			want.Write(input[:length])
			if got := b.Text(fmt.Sprintf("digestOf(new Blob([input.subarray(0, %d)]), %q)", length, name)); got != fmt.Sprintf("%x", want.Sum(nil)) {
				b.T.Errorf("%s of %d bytes: %s", name, length, got)
			}
		}
	}
}

// readsThePages looks at clients, operators, audit records and backups.
func readsThePages(p *proctest.Cluster, b *proctest.Browser) {
	p.T.Helper()
	p.Nodectl(nil, "client", "limit", "ci", "--prefix", "release", "--rate", "100/h")
	add := []string{"client", "add", "--prefix", "transit/", "--verbs", "sign", "--name"}
	p.Nodectl(nil, append(add, "web", "--token", "--valid-for", "1s", "--out", p.Path("web.token"))...)
	p.Nodectl(nil, append(add, "shop_pods.v2", "--issuer", "https://issuer.test", "--audience", "custodian",
		"--claim", "sub=system:serviceaccount:shop:web", "--claim", "x="+markup,
		"--claim-pattern", "ref=refs/tags/*", "--session-length", "8h", "--issuer-keys", p.Path("ci.pem.pub"))...)
	addClient(p, "audrey", "--role", "auditor")
	b.Click("nav a", "Clients")
	b.AwaitText("#client-list", "token")
	b.AwaitText("#client-list", "expired")
	b.Await(proctest.Visible("#client-list .prefix", "transit/") + `?.textContent === "transit/"`)
	b.AwaitText("#client-list", "system:serviceaccount:shop:web")
	b.AwaitText("#client-list", "shop_pods.v2")
	b.AwaitText("#client-list", "refs/tags/")
	b.AwaitText("#client-list", "a session lasts 8h")
	b.AwaitText("#client-list", "100 uses in 1 hour")
	b.AwaitText("#client-list", "by alice")
	b.CheckScreen("clients")
	b.Click("nav a", "Operators")
	b.AwaitText("#operator-list", "release")
	b.CheckScreen("operators")
	b.Click("nav a", "Audit")
	b.AwaitText("#audit-list .record:first-child", "added client audrey")
	b.Await(`document.querySelectorAll(".record").length === 50 && document.querySelector("#audit-list").offsetHeight < 1600`)
	b.CheckScreen("audit")
	opensARecord(p, b)
	b.Click("#audit-filter [name=key]", "")
	b.Write("web/tls")
	b.Await(proctest.Visible("#audit-list", "rotated a key to web/tls@2") + " && !" + proctest.Visible("#audit-list", "audrey"))
	p.Nodectl(nil, "cluster", "backup", "--out", p.Path("backup"))
	b.Click("nav a", "Backups")
	b.AwaitText("#backups", "by node")
	b.CheckScreen("backups")
	b.Await(`!document.querySelector("main img, main b")`)
}
