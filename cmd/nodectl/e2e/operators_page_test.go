package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// Carol leaves and Dave joins, with the commands of docs/tasks/operators.md. Carol has registered a client, and is the
// only approver of a key.
func TestAnOperatorIsReplacedAsDocumented(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s, guide := newSite(t), readPage(t, "tasks/operators.md")
	alice, bob, carol, dave := s.at("alice"), s.at("bob"), s.at("carol"), s.at("dave")
	dev := s.at("dev").start("nodectl dev --nodes 1 --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
	defer func() { dev.interrupt().result() }()
	for _, p := range []*place{alice, bob, carol} {
		p.run(". /tmp/tutorial/env\nnodectl operator new --out " + p.name + ".pem\nnodectl operator add " + p.name + ".pem.pub --wait\n" +
			"cp $NODECTL_CLUSTER cluster.json\nexport NODECTL_KEY=$PWD/" + p.name + ".pem NODECTL_CLUSTER=$PWD/cluster.json")
	}
	carol.run(`nodectl client new --out app.pem
		nodectl client add --name app --public app.pem.pub --prefix app/ --verbs sign
		nodectl key create release --type ecdsa-p256
		nodectl key rule set release --approvals 1 --approvers carol --wait
		nodectl operator policy --approvals 2 --wait`)
	expect := func(output string, patterns ...string) {
		t.Helper()
		for _, pattern := range patterns {
			if !regexp.MustCompile(pattern).MatchString(output) {
				t.Errorf("no match of %q in:\n%s", pattern, output)
			}
		}
	}

	dave.run(guide.next("person new"))
	dave.carry(alice, "dave.person")
	expect(alice.run(guide.next("key rule list")), "release.*carol")

	carol.carry(alice, "carol.pem.pub")
	for arguments, refusal := range map[string]string{
		"dave.person --remove nobody":              `"nobody" is not an operator`,
		"dave.person --remove ''":                  "--remove.*empty",
		"carol.pem.pub --name dave --remove carol": "cannot remove carol, .* the same key",
	} {
		output, err := alice.start("nodectl operator add " + arguments).result()
		if err == nil {
			t.Errorf("operator add %s succeeded", arguments)
		}
		expect(output, refusal)
	}

	previous := s.ceremony
	request := alice.start(guide.next("--remove carol"))
	request.until(func() bool { return s.ceremony != previous })
	const ruleWarning = "key release .* cannot be used after this change"
	expect(bob.run(guide.next("approve ID")), "dave", "carol", ruleWarning)
	expect(request.wait(), ruleWarning, `(?s)\bapp\b.*the removal is done`)

	alice.carry(dave, "cluster.json")
	if list := dave.run(guide.next("operator list")); !strings.Contains(list, "dave") || strings.Contains(list, "carol") {
		t.Errorf("the operators after the change are:\n%s", list)
	}
	expect(alice.run("nodectl operator made carol"), `client +app`)
	if output, err := carol.start("nodectl key list").result(); err == nil {
		t.Errorf("Carol still has access:\n%s", output)
	}
}
