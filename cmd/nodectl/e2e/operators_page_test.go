package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// One cluster follows the pages on approvals, operators and auditing. Each page
// builds on the state that the previous one has left.
func TestOperatorPages(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "curl", "jq")
	t.Parallel()
	s := newSite(t)
	s.transit = true
	d := s.deploy()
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

// Carol leaves and Dave joins. Carol has a token, has registered another client, and is an approver of the key release.
func followOperatorsPage(d *deployment) {
	guide := readPage(d.t, "tasks/operators.md")
	alice, bob, carol, dave := d.at("alice"), d.at("bob"), d.at("carol"), d.at("dave")
	carol.run("nodectl client new --out reports.pem")
	for _, client := range []string{
		"--name reports --public reports.pem.pub --prefix reports/ --verbs sign",
		"--name carol-laptop --token --out carol.token --valid-for 1d --prefix transit/ --verbs encrypt",
	} {
		carol.start("nodectl client add "+client).approvedBy(bob, "nodectl approve ID")
	}
	alice.carry(carol, "fullchain.pem")
	encrypt := d.at("a").directRequest(`echo "X-Vault-Token: $(cat carol.token)" |
    curl -sS --cacert fullchain.pem -H @- -d '{"plaintext":"c2VjcmV0"}' https://10.0.0.1:8200/v1/transit/encrypt/orders`)
	carol.repeat(encrypt, "vault:v1:")

	expectWords(d.t, dave.run(guide.next("person new")), "wrote dave.person.* operator key [0-9a-f]{64}")
	dave.carry(alice, "dave.person")
	checkUnsafeOperatorChanges(d)

	request := startRequest(alice, guide.next("operator remove"))
	review := bob.run("nodectl approve ID")
	expectWords(d.t, review, "remove client carol-laptop .* add operator dave .* rule of key release .* remove operator carol")
	expectWords(d.t, review, "their operator key is [0-9a-f]{64} .* left behind client reports")
	removal := request.wait()
	alice.carry(dave, "cluster.json", "dave-*.escrow")
	checked := dave.run(guide.next("dkek check"))
	expectWords(d.t, checked, "good: it matches")
	expectWords(d.t, removal, "sharing ID "+sharingID.FindStringSubmatch(checked)[1])

	if output, err := carol.start("nodectl key list").result(); err == nil {
		d.t.Errorf("Carol still has access:\n%s", output)
	}
	carol.repeat(encrypt, "no client has this token")
	dave.run("export NODECTL_CLUSTER=$PWD/cluster.json NODECTL_KEY=$PWD/dave.pem; head -c 10240 /dev/zero > release.tar")
	expectWords(d.t, dave.run("nodectl operator list"), `FINGERPRINT( (alice|bob|dave) \w+){3}$`)
	sign := startRequest(alice, "nodectl key sign release --in release.tar --out dave.sig")
	sign.await(regexp.MustCompile(`approved: 1 of 2`))
	dave.run("nodectl approve ID --file release.tar")
	expectWords(d.t, sign.wait(), "signed by release@1")

	expectWords(d.t, alice.run("nodectl operator made carol"), "client reports")
	expectWords(d.t, alice.run("nodectl operator accept --client reports"), "accepted client reports")
	bob.run(guide.find("cluster refresh"))

	alice.start(guide.next("--copies 2")).approvedBy(bob, "nodectl approve ID")
	expectWords(d.t, alice.run("nodectl operator policy"), "copies 2 ")
	guide.end()
}

// checkUnsafeOperatorChanges checks the refusals of operator add, and what is said about a removal that leaves things out.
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

	expectWords(d.t, alice.run("nodectl operator remove carol --dry-run"),
		"key release .* every remaining approver must approve.* carol will still have an escrow share .* client carol-laptop")
	output, _ := alice.start("nodectl operator remove bob carol --approvals 2 --with dave.person").result()
	expectWords(d.t, output, "key release .* would be left with too few approvers")
	output, _ = alice.start("nodectl operator add dave.person --remove bob --remove carol").result()
	expectWords(d.t, output, "key release .* would be left with too few approvers")

	const ruleWarning = "key release .* every remaining approver must approve"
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
	// If a node is slow, the client also sends its request to the next one, and both record it.
	// The page's filter must skip the copy, which imitates the records of forwarded requests.
	alice.run(collect + `jq -c '.via = "a" | .name = "forwarded"' a.jsonl b.jsonl c.jsonl d.jsonl >copy.jsonl`)
	signatures := alice.run(guide.next("jq -r 'select"))
	alice.run("rm copy.jsonl")
	expectWords(d.t, signatures, `^(\S+ client app db/tables\S* \S+ ?)+$`)
	expectWords(d.t, signatures, `client app db/tables@1 ok`)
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
