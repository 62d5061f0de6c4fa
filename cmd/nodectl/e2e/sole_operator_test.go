//go:build pkcs11 && linux

package e2e

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The sections "If you work alone" of docs/getting-started/deploy.md and docs/repair/restore.md, and the replacement of
// the card in between. The commands differ from those of the pages in that they enrol only one key type.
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
	replace := renamed(repairPage.next("device replace"), "b", "a")
	if output, err := a.start(replace).result(); err == nil || !strings.Contains(output, "needs the DKEK") {
		t.Fatalf("the machine alone restores the keys: %v\n%s", err, output)
	}
	a.run(strings.Replace(replace, "--node a", "--node a --escrow "+safe.home+" --identity "+safe.path("sam.key"), 1))
	a.repeat(sign, "Verified OK")
	a.run(renamed(repairPage.find("device retire"), "b", "a"))

	// The CA's files burn with the machine. Only the verifiers have the certificates.
	const certify = "key certificate sign ca "
	a.run(`nodectl key create ca --type ecdsa-p256
		nodectl ` + certify + `--self --ca --subject CN=Root --valid-for 9d --out root.crt
		nodectl key csr release --subject CN=x --out x.csr
		for n in 1 2 3; do nodectl ` + certify + `--csr x.csr --dns $n.example --valid-for 1d --out $n.crt; done
		mv *.crt ` + safe.home + `
		nodectl ` + certify + `--crl --revoke 2.example --valid-for 1d
		rm first.backup; nodectl cluster backup --out first.backup`)

	a.carry(safe, "sam.pem", "sam.person", "cluster.json", "first.backup", "release.pub")
	a.destroy()
	b := s.at("b")
	b.cardReaders(1)()
	safe.carry(b, "sam.*", "sam-*.escrow", "cluster.json", "first.backup", "release.pub", "*.crt")
	restore := readPage(t, "repair/restore.md")
	b.run(edit.Replace(restore.find("device enroll")))
	restored := b.run(restore.find("restore CODE-B"))
	if _, end, _ := strings.Cut(restored, "\ndone "); !strings.Contains(end, "the cluster is restored") || strings.Count(end, "\n") > 20 {
		t.Errorf("the last screen does not show that the restore is done:\n%s", restored)
	}
	b.run(sign)
	b.run(nodectl + certify + `--crl --valid-for 1d --out root.crl
		verify="openssl verify -CAfile root.crt -CRLfile root.crl -crl_check"
		$verify 1.crt 3.crt
		{ $verify 2.crt 2>&1 || true; } | grep 'certificate revoked'`)
	b.run(restore.find("sam.pem device retire"))
	wantNoLastingWarning(t, b.run(status))
	guide.skipOutput("deploy-person", "deploy-node", "deploy-review", "deploy-escrow")
	guide.end()
}

// A node that began with a software device stores the DKEK, like a node of release 0.8.0 with a card.
func TestASoleNodeErasesItsDKEKInTheUpgrade(t *testing.T) {
	testtier.Root(t)
	testtier.Programs(t, "pcscd")
	t.Parallel()
	s := newSite(t)
	guide, repairPage := readPage(t, "getting-started/deploy.md"), readPage(t, "repair/repair-device.md")
	guide.blocks = slices.DeleteFunc(guide.blocks, func(b *block) bool { return !isForSoleOperator(b) })
	withoutCard := regexp.MustCompile(`nodectl device enroll.*|--so-pin-source \S+ --scratch memory`)
	a := s.at("a")
	plug := a.cardReaders(1)
	a.run(strings.Replace(withoutCard.ReplaceAllString(guide.next("person new"), ""), "new sam", "new sam --no-passphrase", 1))
	a.run(guide.next("cluster setup"))
	a.run("export NODECTL_CLUSTER=cluster.json NODECTL_KEY=sam.pem")
	plug()
	a.run(strings.Replace(repairPage.next("--blank"), "device enroll", "device enroll --types ecdsa-p256", 1))
	a.repeat("nodectl cluster status", `last\s+used\s+by\s+a`)
	a.run(renamed(repairPage.next("device replace"), "b", "a"))

	const share = "nodectl dkek status -o json"
	upgrade := strings.TrimSpace(readPage(t, "tasks/upgrade.md").find("--seal-copy")) + " --config /etc/keycustodian/config.yaml"
	a.repeat("nodectl cluster status", `reveal\s+the\s+DKEK`)
	a.repeat("nodectl cluster upgrade", `still\s+has\s+the\s+DKEK`)
	if output, err := a.start("mkdir empty; " + strings.Replace(upgrade, "DIR", "empty", 1)).result(); err == nil {
		t.Fatalf("the upgrade succeeds without the escrow file:\n%s", output)
	}
	a.repeat(share, `"sole_share": *"stored"`)
	a.run(strings.Replace(upgrade, "DIR", ".", 1))
	a.run("systemctl restart keycustodian")
	a.repeat(share, `"sole_share": *"withheld"`)
	a.repeat("nodectl key sign release --in sam.person --out sig && echo signed", "signed")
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
