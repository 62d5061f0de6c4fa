package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// One cluster follows the pages on approval rules, plans, operators, the policy, auditing and the console. Each page
// builds on the state that the previous one has left.
func TestOperatorPages(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "jq")
	t.Parallel()
	d := deploy(t)
	d.at("alice").carry(d.at("carol"), "cluster.json")
	d.at("carol").run("export NODECTL_CLUSTER=$PWD/cluster.json NODECTL_KEY=$PWD/carol.pem")
	d.narrow = true
	followApprovalsPage(d)
	followPlansPage(d)
	followOperatorsPage(d)
	followPolicyPage(d)
	followAuditPage(d)
	followConsolePage(d)
}

// startRequest starts a command that needs approvals, and waits until it has printed the line with the ID.
func startRequest(at *place, command string) *job {
	at.site.t.Helper()
	return at.start(command).await(regexp.MustCompile(`nodectl (?:\w+ )?approve [0-9a-f]{8,}.*\n`))
}

// expectWords checks that the output matches the pattern, in which a space stands for any padding or line break.
func expectWords(t *testing.T, output, pattern string) {
	t.Helper()
	if !regexp.MustCompile(pattern).MatchString(strings.Join(strings.Fields(output), " ")) {
		t.Errorf("no match of %q in:\n%s", pattern, output)
	}
}

func followApprovalsPage(d *deployment) {
	guide := readPage(d.t, "tasks/approvals.md")
	alice, bob, carol := d.at("alice"), d.at("bob"), d.at("carol")
	rule := startRequest(alice, guide.next("key rule set"))
	guide.shows("approvals-rule", rule.approvedBy(bob, guide.next("approve ID")))
	alice.run(guide.next("key create"))
	guide.showsSettled("approvals-show", alice, guide.next("key rule show"), `confirmed by +\S+, \S+, \S+\n`)

	d.each("head -c 10240 /dev/zero > release.tar", "alice", "bob", "carol") // an empty archive
	sign := startRequest(carol, guide.next("key sign"))
	approve := guide.next("--file")
	review := alice.run(approve)
	sign.await(regexp.MustCompile(`1 of 2.*\n`))
	bob.run(approve)
	guide.shows("approvals-sign", sign.wait())
	guide.shows("approvals-review", review)
	guide.shows("approvals-verify", carol.run(guide.next("key verify")))
	guide.end()
}

// Carol leaves and Dave joins. Carol has registered a client, and is an approver of the key release.
func followOperatorsPage(d *deployment) {
	guide := readPage(d.t, "tasks/operators.md")
	alice, bob, carol, dave := d.at("alice"), d.at("bob"), d.at("carol"), d.at("dave")
	carol.run("nodectl client new --out reports.pem")
	carol.start("nodectl client add --name reports --public reports.pem.pub --prefix reports/ --verbs sign --wait").
		approvedBy(bob, "nodectl approve ID")

	guide.shows("operators-person", dave.run(guide.next("person new")))
	dave.carry(alice, "dave.person")
	guide.shows("operators-rules", alice.run(guide.next("key rule list")))
	alice.start(guide.next("key rule set")).approvedBy(bob, "nodectl approve ID")
	checkUnsafeOperatorChanges(d)

	request := startRequest(alice, guide.next("--remove carol"))
	review := bob.run(guide.next("approve ID"))
	guide.shows("operators-request", request.wait())
	guide.shows("operators-approve", review)
	expectWords(d.t, alice.run("nodectl operator made carol"), "client reports")
	guide.shows("operators-accept", alice.run(guide.next("operator accept")))
	guide.shows("operators-refresh", bob.run(guide.next("cluster refresh")))
	// Carol still holds a share of the escrow, so a rebuild could not inherit the people.
	expectWords(d.t, alice.run("nodectl cluster backup --out left.backup; nodectl node commands --from left.backup ::1"),
		"warning: .* carol has an escrow share .* add alice.person bob.person dave.person to")

	alice.carry(dave, "cluster.json")
	guide.shows("operators-list", dave.run(guide.next("operator list")))
	if output, err := carol.start("nodectl key list").result(); err == nil {
		d.t.Errorf("Carol still has access:\n%s", output)
	}
	guide.end()
}

func followPolicyPage(d *deployment) {
	guide, alice := readPage(d.t, "tasks/policy.md"), d.at("alice")
	alice.start(guide.next("--copies 2")).approvedBy(d.at("bob"), "nodectl approve ID")
	guide.shows("operators-policy", alice.run(guide.next("operator policy")))
	guide.end()
}

// checkUnsafeOperatorChanges checks the refusals of operator add, and the warning about a key that would be locked.
func checkUnsafeOperatorChanges(d *deployment) {
	alice := d.at("alice")
	for arguments, refusal := range map[string]string{
		"dave.person --remove nobody":             `"nobody" is not an operator`,
		"dave.person --remove ''":                 "--remove.*empty",
		"carol.person --name dave --remove carol": "cannot remove carol, .* the same key",
	} {
		output, err := alice.start("nodectl operator add " + arguments).result()
		if err == nil {
			d.t.Errorf("operator add %s succeeded", arguments)
		}
		expectWords(d.t, output, refusal)
	}

	const ruleWarning = "key release .* cannot be used after this change"
	expectWords(d.t, alice.run("nodectl operator remove bob"), ruleWarning)
	expectWords(d.t, alice.run("nodectl ceremony deny "+d.ceremony), ruleWarning)
}

func followAuditPage(d *deployment) {
	guide := readPage(d.t, "tasks/audit.md")
	alice, bob, nodes := d.at("alice"), d.at("bob"), []string{"a", "b", "c", "d"}
	addSink := guide.next("audit-required")
	for _, name := range nodes {
		machine := d.at(name)
		machine.run(strings.ReplaceAll(addSink, "/var/log/keycustodian", machine.home))
		(&repair{deployment: d}).awaitMember(name)
	}
	alice.repeat("nodectl cluster status", `Keys work on 4 of 4`)
	require := startRequest(alice, guide.next("--require-audit"))
	guide.shows("audit-require", require.approvedBy(bob, "nodectl approve ID"))
	expectWords(d.t, alice.run("nodectl operator policy"), "auditing required")

	d.at("app").run("nodectl key sign db/tables --in tables.txt --out audited.sig")
	var collect string
	for _, name := range nodes {
		collect += "cp " + d.at(name).path("audit.jsonl") + " " + name + ".jsonl\n"
	}
	guide.shows("audit-uses", alice.run(collect+guide.next("jq -r 'select")))
	// The chains are sorted by node ID. The number of records depends on the elections, and on the node that signed.
	verified := alice.repeat(collect+guide.next("audit verify"), `ok: no gap`)
	guide.shows("audit-verify", verified, `uses [a-d] `, `\b1-\d+`, `to \d+`, `\d+ duplicates`)
	guide.shows("audit-changes", alice.run(guide.next("--since 7d")), `\b\d+ \d{4}-\S+`) // SEQ and TIME
	guide.end()
}

func followPlansPage(d *deployment) {
	guide := readPage(d.t, "tasks/plans.md")
	alice, bob, machine := d.at("alice"), d.at("bob"), d.at("d")
	alice.carry(machine, "cluster.json")
	machine.run("nodectl node setup --name d --listen 10.0.0.4:7400 --cluster cluster.json --seal-copy /media/usb")

	author := startRequest(alice, guide.next("cluster change"))
	id := d.ceremony
	guide.showsSettled("plans-list", bob, guide.next("plan list"), `running`)
	review, progress, _ := strings.Cut(bob.run(guide.next("approve ID")), "type yes to continue: yes\n")
	author.wait()
	guide.shows("plans-review", review+"type yes to continue:\n")
	guide.shows("plans-progress", progress)
	guide.showsSettled("plans-show", bob, renamed(guide.next("plan show"), "ID", id), `done, 4 of 4`)
	guide.end()
}

func followConsolePage(d *deployment) {
	guide := readPage(d.t, "tasks/console.md")
	console := d.at("alice").start("BROWSER=true " + guide.next("--open")).await(regexp.MustCompile(`http://\S+\n`))
	guide.shows("console-start", console.interrupt().wait(), `secret=\S+`)
	guide.end()
}
