package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// One cluster follows the pages on approvals, operators and auditing. Each page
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
	approveAPlan(d)
	followOperatorsPage(d)
	followAuditPage(d)
}

// startRequest starts a command that needs approvals, and waits until it has printed the line with the ID.
func startRequest(at *place, command string) *job {
	at.site.t.Helper()
	return at.start(command).await(regexp.MustCompile(`nodectl approve [0-9a-f]{8,}.*\n`))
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
	approveRule := guide.next("approve ID")
	rule := startRequest(alice, guide.next("key rule set")).approvedBy(bob, approveRule)
	expectWords(d.t, rule, "new approval rule for key release: 2 of alice, bob, carol")
	alice.repeat(guide.next("key rule show"), `confirmed by +\S+, \S+, \S+\n`)

	d.each("head -c 10240 /dev/zero > release.tar", "alice", "bob", "carol") // an empty archive
	sign := startRequest(carol, guide.next("key sign"))
	approve := guide.next("--file")
	sign.await(regexp.MustCompile(`approved: 1 of 2`)) // Carol is prompted for her own approval
	expectWords(d.t, alice.run(approve), "release.tar matches the request")
	expectWords(d.t, sign.wait(), "0 of 2.* release.tar matches the request .* signed by release@1")
	expectWords(d.t, carol.run("nodectl key verify release --in release.tar --sig release.sig"), "good signature by release@1")

	console := alice.start("BROWSER=true " + guide.next("--open")).await(regexp.MustCompile(`http://\S+\n`))
	expectWords(d.t, console.interrupt().wait(), `http://127.0.0.1:\d+/#secret=\S+`)
	guide.end()
}

// Carol leaves and Dave joins. Carol has registered a client, and is an approver of the key release.
func followOperatorsPage(d *deployment) {
	guide := readPage(d.t, "tasks/operators.md")
	alice, bob, carol, dave := d.at("alice"), d.at("bob"), d.at("carol"), d.at("dave")
	carol.run("nodectl client new --out reports.pem")
	carol.start("nodectl client add --name reports --public reports.pem.pub --prefix reports/ --verbs sign --wait").
		approvedBy(bob, "nodectl approve ID")

	expectWords(d.t, dave.run(guide.next("person new")), "wrote dave.person.* operator key [0-9a-f]{64}")
	dave.carry(alice, "dave.person")
	rules := alice.start(guide.next("key rule set")).approvedBy(bob, "nodectl approve ID")
	expectWords(d.t, rules, "APPROVALS release 2 of alice, bob, carol")
	checkUnsafeOperatorChanges(d)

	request := startRequest(alice, guide.next("--remove carol"))
	expectWords(d.t, bob.run("nodectl approve ID"), `\+ added dave [0-9a-f]{64} .*- removed carol`)
	expectWords(d.t, request.wait(), "carol will still have an escrow share .* left behind: client reports")
	expectWords(d.t, alice.run("nodectl operator made carol"), "client reports")
	expectWords(d.t, alice.run(guide.next("operator accept")), "accepted client reports")
	expectWords(d.t, bob.run(guide.find("cluster refresh")), "verified operator set 2, in which 2 of 3 must approve")
	// Carol still holds a share of the escrow, so a rebuild could not inherit the people.
	expectWords(d.t, alice.run("nodectl cluster backup --out left.backup; nodectl node commands --from left.backup ::1"),
		"warning: .* carol has an escrow share .* add alice.person bob.person dave.person to")

	alice.carry(dave, "cluster.json")
	operators := dave.run("nodectl --key dave.pem --cluster cluster.json operator list")
	expectWords(d.t, operators, `FINGERPRINT( (alice|bob|dave) \w+){3}$`)
	if output, err := carol.start("nodectl key list").result(); err == nil {
		d.t.Errorf("Carol still has access:\n%s", output)
	}

	alice.start(guide.next("--copies 2")).approvedBy(bob, "nodectl approve ID")
	expectWords(d.t, alice.run("nodectl operator policy"), "copies 2 ")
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
	expectWords(d.t, alice.run("nodectl operator remove bob --no-wait"), ruleWarning)
	expectWords(d.t, alice.run("nodectl ceremony deny "+d.ceremony), ruleWarning)
}

func followAuditPage(d *deployment) {
	guide := readPage(d.t, "tasks/audit.md")
	alice, bob, nodes := d.at("alice"), d.at("bob"), []string{"a", "b", "c", "d"}
	search, addSink := guide.next("--since 7d"), guide.next("audit-required")
	for _, name := range nodes {
		machine := d.at(name)
		machine.run(strings.ReplaceAll(addSink, "/var/log/keycustodian", machine.home))
		(&repair{deployment: d}).awaitMember(name)
	}
	alice.repeat("nodectl cluster status", `Keys work on 4 of 4`)
	require := startRequest(alice, guide.next("--require-audit"))
	require.approvedBy(bob, "nodectl approve ID")
	expectWords(d.t, alice.run("nodectl operator policy"), "auditing required")

	d.at("app").run("nodectl key sign db/tables --in tables.txt --out audited.sig")
	var collect string
	for _, name := range nodes {
		collect += "cp " + d.at(name).path("audit.jsonl") + " " + name + ".jsonl\n"
	}
	expectWords(d.t, alice.run(collect+guide.next("jq -r 'select")), `^\S+ client app db/tables@1 ok$`)
	verified := alice.repeat(collect+guide.next("audit verify"), `ok: no gap`)
	expectWords(d.t, verified, "ANCHORED HEAD changes .* ok: no gap and no changed record")
	expectWords(d.t, alice.run(search), "bob removed operator carol, approved by alice, bob .* bob changed the policy")
	guide.end()
}

// approveAPlan adds the node d, and checks the lines of the review that docs/tasks/approvals.md explains.
func approveAPlan(d *deployment) {
	alice, bob, machine := d.at("alice"), d.at("bob"), d.at("d")
	alice.carry(machine, "cluster.json")
	machine.run("nodectl node setup --name d --listen 10.0.0.4:7400 --cluster cluster.json --seal-copy /media/usb")

	author := startRequest(alice, `nodectl cluster change --add CODE-D --reason "a node in the new rack"`)
	id := d.ceremony
	bob.repeat("nodectl ceremony list", `running`)
	expectWords(d.t, bob.run("nodectl approve ID"), "new member d .* sees the DKEK .* is done: 4 of 4 steps")
	author.wait()
	bob.repeat("nodectl ceremony show "+id, `done, 4 of 4`)
}
