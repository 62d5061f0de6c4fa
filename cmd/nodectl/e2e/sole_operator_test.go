//go:build pkcs11 && linux

package e2e

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// The section "If you work alone" of docs/getting-started/deploy.md, and the replacement of the card in between. The
// commands differ from those of the pages in that they enrol only one key type.
func TestOnePersonWithOneCard(t *testing.T) {
	testtier.Root(t)
	testtier.Programs(t, "pcscd", "openssl")
	t.Parallel()
	s, guide := newSite(t), readPage(t, "getting-started/deploy.md")
	s.narrow = true
	guide.blocks = slices.DeleteFunc(guide.blocks, func(b *block) bool { return !isForSoleOperator(b) })
	edit := strings.NewReplacer("device enroll", "device enroll --types ecdsa-p256", "new sam", "new sam --no-passphrase")
	const (
		nodectl = "nodectl --cluster cluster.json --key sam.pem "
		sign    = nodectl + "key sign release --in sam.person --out sig; " +
			"openssl dgst -sha256 -verify release.pub -signature sig sam.person; rm sig"
	)

	a := s.at("a")
	plug := a.cardReaders(2)
	_, pull := plug()
	a.run(edit.Replace(guide.next("person new")))
	wantNoLastingWarning(t, a.run(guide.next("cluster setup")))
	status := guide.next("cluster status")
	guide.showsSettled("alone-status", a, status, `Keys work on 1 of 1`)
	wantNoLastingWarning(t, a.run(status+nodectl+"cluster diagnose"))
	a.run(nodectl + "key public release > release.pub")
	safe := s.at("safe")
	a.run("mv sam-*.escrow sam.key " + safe.home)

	pull()
	plug()
	repairPage := readPage(t, "repair/repair-device.md")
	a.run("export NODECTL_CLUSTER=cluster.json NODECTL_KEY=sam.pem")
	a.run(edit.Replace(repairPage.next("--blank")))
	a.repeat(status, `last\s+used\s+by\s+a`)
	a.run(renamed(repairPage.next("device replace"), "b", "a"))
	a.repeat(sign, "Verified OK")
	a.run(renamed(repairPage.find("device retire"), "b", "a"))

	a.carry(safe, "sam.pem", "sam.person", "cluster.json", "first.backup", "release.pub")
	a.destroy()
	b := s.at("b")
	b.cardReaders(1)()
	safe.carry(b, "sam.*", "sam-*.escrow", "cluster.json", "first.backup", "release.pub")
	b.run(edit.Replace(guide.next("device enroll")))
	rebuilt := b.run(guide.next("--from"))
	if _, end, _ := strings.Cut(rebuilt, "\ndone "); !strings.Contains(end, "the cluster is rebuilt") || strings.Count(end, "\n") > 20 {
		t.Errorf("the last screen does not show that the rebuild is done:\n%s", rebuilt)
	}
	b.run(sign)
	b.run(guide.next("device retire"))
	wantNoLastingWarning(t, b.run(status))
	guide.skipOutput("deploy-person", "deploy-node", "deploy-review", "deploy-escrow")
	guide.end()
}

// wantNoLastingWarning fails if output has a warning, except about where this test stores its secrets and keys.
func wantNoLastingWarning(t *testing.T, output string) {
	t.Helper()
	// The tests build nodectl without GOEXPERIMENT=runtimesecret, so it leaves temporary copies.
	expected := regexp.MustCompile(`seal secret|sam\.key|only the device of|temporary\s+copies`)
	for _, warning := range regexp.MustCompile(`(?mi)^warning.*(?:\n +.*)*`).FindAllString(output, -1) {
		if !expected.MatchString(warning) {
			t.Errorf("unexpected %s", warning)
		}
	}
}
