package e2e

import (
	"regexp"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// A command that continues an earlier command's ceremony can start before the approval. It prints what the
// approvers must run, and completes without being repeated.
func TestASecondStepWaitsForApprovals(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s := newSite(t)
	alice, bob := s.at("alice"), s.at("bob")
	dev := s.at("dev").start("nodectl dev --nodes 1 --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
	defer func() { dev.interrupt().result() }()
	for _, p := range []*place{alice, bob} {
		p.run("nodectl person new --no-passphrase " + p.name + "\n. /tmp/tutorial/env\nnodectl operator add " + p.name + ".person --wait\n" +
			"cp $NODECTL_CLUSTER cluster.json\nexport NODECTL_KEY=$PWD/" + p.name + ".pem NODECTL_CLUSTER=$PWD/cluster.json")
	}
	bob.carry(alice, "bob.person")
	alice.run("nodectl key create k --type ecdsa-p256\nnodectl operator policy --approvals 2 --wait")

	const onNode = "nodectl --addr unix:/tmp/tutorial/node-1/socket "
	for _, steps := range []struct{ first, second, file string }{
		{"dkek escrow --threshold 2 alice.person bob.person --no-wait", onNode + "dkek escrow .", "bob-*.escrow"},
		{"key export k --out k.key --no-wait", "nodectl key export --ceremony $(cat id) --out k.key", "k.key"},
	} {
		alice.run("nodectl " + steps.first + " > id")
		alice.run(steps.second + " --no-wait | cmp - id\ntest ! -e " + steps.file)
		waiting := alice.start(steps.second).await(approval)
		bob.run("nodectl approve " + approval.FindStringSubmatch(waiting.output)[1])
		waiting.wait()
		alice.run("test -s " + steps.file)
	}
}
