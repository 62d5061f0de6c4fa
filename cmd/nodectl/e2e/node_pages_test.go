package e2e

import (
	"fmt"
	"net"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// statusWithoutWarnings matches a status in which keys work on all nodes, and the summary follows without a warning.
const statusWithoutWarnings = `Keys work on (?:3 of 3|5 of 5) nodes\.\n\ncluster `

// The operators of docs/getting-started/deploy.md follow the pages on running nodes.
func TestNodePages(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "curl", "python3")
	t.Parallel()
	r := &repair{deployment: deploy(t)}
	r.narrow = true
	for _, procedure := range []struct {
		page   string
		follow func()
	}{
		{"tasks/monitoring.md", r.followMonitoringPage},
		{"tasks/members.md", r.followMembersPage},
		{"tasks/seal-secret.md", r.followSealSecretPage},
		{"repair/repair-start.md", r.followStartPage},
		{"tasks/members.md", r.followMovePage},
	} {
		r.page = readPage(t, procedure.page)
		procedure.follow()
		r.page.end()
	}
	r.notifyApprovers()
	r.appSigns()
}

func (r *repair) followMonitoringPage() {
	guide, alice, a := r.page, r.at("alice"), r.at("a")
	alice.repeat(guide.next("cluster status"), `(?s)`+statusWithoutWarnings+`(.*ready +1 of 1){3}`)

	added, _ := approveAsBob(r.deployment, guide.next("client add"), "nodectl approve ID")
	r.says(added, "added auditor monitor")

	scrape := "curl -sS --insecure --cert monitor.crt --key monitor.pem https://" + a.node.Addr + "/metrics"
	alice.repeat(scrape+" | grep ^keycustodian_ready", `keycustodian_ready 1`)
}

func (r *repair) followMembersPage() {
	guide, alice, bob, carol := r.page, r.at("alice"), r.at("bob"), r.at("carol")
	for _, name := range []string{"d", "e", "carol"} {
		alice.carry(r.at(name), "cluster.json")
	}
	carol.run(renamed(r.guide.find("export NODECTL_CLUSTER"), "alice", "carol"))
	setUp := guide.next("node setup")
	r.says(r.at("d").run(setUp), "node d has the fingerprint", "is waiting to join a cluster")
	r.at("e").run(renamed(setUp, "d", "e"))

	r.says(alice.start(guide.next("--add")).approvedBy(bob, "nodectl approve ID"), "new member", "is done: 6 of 6 steps")
	r.wantShares(3, 5)
	carol.run(guide.next("cluster refresh"))
	r.says(carol.run(guide.next("cluster accept")), "type yes", "accepted d, e")
	alice.repeat("nodectl cluster status", `(?s)`+statusWithoutWarnings+`(.*ready +1 of 1){5}`)

	removal := alice.start(guide.next("--remove")).approvedBy(bob, "nodectl approve ID")
	r.says(removal, "d is removed permanently", "former device of d", "former device of e")
	alice.run(guide.next("device retire"))
	r.allRetired()
	alice.repeat("nodectl cluster members", `FINGERPRINT\n([abc] .* yes .*\n){3}short`)
	r.says(alice.run("nodectl cluster change --remove e --remove d"), "already done")
	r.wantShares(2, 3)
}

// followSealSecretPage runs without a TPM. TestTheDocumentedSealSecretSurvives runs the same steps with one.
func (r *repair) followSealSecretPage() {
	guide, a := r.page, r.at("a")
	check := guide.next("seal check")
	a.run("rm /media/usb/a.seal")
	a.run(strings.Replace(guide.next("seal copy"), "/run/credentials/keycustodian.service/seal", a.node.Seal, 1))
	r.says(a.run(check), "the copy matches")
	r.says(a.run(guide.next("device reseal")), "changed the seal secret and stored it")
	a.run("systemctl restart keycustodian")
	r.awaitMember("a")

	guide.next("node setup") // TestTheDocumentedSealSecretSurvives runs it
	guide.next("LoadCredentialEncrypted")
	guide.next("seal enter")        // see TestRunWaitsForItsSeal
	guide.next("RequiresMountsFor") // see withoutTPM
}

func (r *repair) followStartPage() {
	guide, a := r.page, r.at("a")
	a.run("systemctl stop keycustodian; echo 'log-levl: debug' >> /etc/keycustodian/config.yaml")
	guide.next("journalctl") // the machine has no journal
	check := guide.next("--check")
	refusal, err := a.start(check).result()
	if err == nil {
		r.t.Error("the check accepts a misspelt setting")
	}
	r.says(refusal, `unknown field "log-levl"`)
	a.run("sed -i /log-levl/d /etc/keycustodian/config.yaml")
	a.run(check)
	a.run("systemctl start keycustodian")
	r.at("alice").repeat("nodectl cluster status --wait --timeout 2m", statusWithoutWarnings)

	guide.next("node setup") // TestTheDocumentedSealSecretSurvives runs it
	r.loseIdentityFile()
	r.says(r.at("alice").run(guide.next("reset-time")), "follows the nodes' clocks")
}

// loseIdentityFile follows docs/repair/repair-start.md#if-a-node-would-not-restart.
func (r *repair) loseIdentityFile() {
	alice, b := r.at("alice"), r.at("b")
	b.run("mv /var/lib/keycustodian/identity .")
	const reportsFile = `broken +restart +b may not work after a restart:\s+\S+/identity\s+is\s+missing\.`
	alice.repeat("nodectl cluster diagnose", reportsFile)
	b.run("mv identity /var/lib/keycustodian")
	alice.repeat("nodectl cluster status", statusWithoutWarnings)
}

// followMovePage gives c the address of machine f. The data directory stays where it is.
func (r *repair) followMovePage() {
	r.page.blocks = nil // the section has none, and followMembersPage runs the others
	c, address := r.at("c"), r.at("f").node.Addr
	c.run(fmt.Sprintf("systemctl stop keycustodian; sed -i s/%s/%s/ /etc/keycustodian/config.yaml", c.node.Addr, address))
	c.node.Addr = address
	c.run("systemctl start keycustodian")
	settled := `(?s)Keys work on 3 of 3 nodes\.\n.*` + readyRow("a", r.at("a").node.Addr) + readyRow("b", r.at("b").node.Addr) +
		readyRow("c", address)
	r.at("alice").repeat("nodectl cluster status", settled)
}

// readyRow returns a pattern for the status's row of a voter whose device holds the only key version.
func readyRow(name, address string) string {
	return name + ` +` + regexp.QuoteMeta(address) + ` +(?:leader|voter) +open +ready +1 of 1\n`
}

// followNotifyPage runs the receiver at a, with a script that stores each message in a file instead of mailing it.
// notifyApprovers follows the steps at the top of docs/examples/call-approvers.py.
func (r *repair) notifyApprovers() {
	alice, a := r.at("alice"), r.at("a")
	receiver, err := os.ReadFile(docs + "/examples/call-approvers.py")
	r.must(err)
	r.must(os.WriteFile(a.path("call-approvers.py"), receiver, 0o600))
	r.must(proctest.WriteScript(a.path("call-approver"), "#!/bin/sh\ncat > message; mv message \"$1.mail\"\n"))
	_, port, err := net.SplitHostPort(proctest.FreeAddress(r.t))
	r.must(err)
	local := strings.NewReplacer("8099", port, "/usr/local/bin", a.home)

	a.run("umask 077; openssl rand -hex 16 > /etc/keycustodian/approvers-token")
	start := regexp.MustCompile(`python3 call-approvers.py .*`).FindString(string(receiver))
	a.start(local.Replace(start)).await(regexp.MustCompile(`listening on`))
	sinks := regexp.MustCompile(`audit-best-effort:\n.*\n`).FindString(string(receiver))
	a.run("cat >> /etc/keycustodian/config.yaml <<END\n" + local.Replace(sinks) + "END\nsystemctl restart keycustodian")
	r.awaitMember("a")
	alice.repeat("nodectl cluster status", `Keys work on 3 of 3`)

	r.approved("nodectl key rule set release --approvals 2 --wait")
	alice.run("nodectl key create release --type ecdsa-p256; echo data > release.tar")
	request := startRequest(alice, `nodectl key sign release --in release.tar --out release.sig --reason "test" --wait`)
	id := r.ceremony // the receiver first gets the earlier ceremonies, whose messages would change r.ceremony
	r.says(a.repeat("cat bob.mail", id), "ceremony_kind: key-use", "asker: alice:", "key: release", "reason: test")
	alice.run("nodectl ceremony deny " + id)
	if _, err := request.result(); err == nil {
		r.t.Error("the cancelled request has succeeded")
	}
}
