package e2e

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The operators of docs/getting-started/deploy.md back up their cluster, test its recovery, add Dave to the escrow,
// export the DKEK, and replace it. Finally they measure their devices.
func TestBackupAndDKEKPages(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	r := &repair{deployment: deploy(t)}
	r.narrow = true
	r.followBackupsPage()
	r.followEscrowPage()
	r.followExportPage()
	r.followRekeyPage()
	r.followSizingPage()
}

func (r *repair) followBackupsPage() {
	r.page = readPage(r.t, "tasks/backups.md")
	alice := r.at("alice")
	r.says(alice.run(r.page.next("cluster backup --out")), "read it back and verified it")
	if inspected := alice.run(r.page.next("backup inspect")); !regexp.MustCompile(`verified +yes`).MatchString(inspected) {
		r.t.Errorf("the backup is not verified:\n%s", inspected)
	}
	alice.repeat("nodectl cluster status", `stored by alice;[^;]*lose\s+nothing`)
	alice.run("nodectl key create release --type ed25519")
	alice.repeat("nodectl cluster status", `lose\s+1\s+key\s+version`)

	for _, text := range []string{"client new", "client add", "install -d"} {
		r.page.next(text) // TestOffsiteBackupsPage runs it
	}

	r.says(alice.start(r.page.next("dkek drill")).approvedBy(r.at("bob"), "nodectl approve ID"), "drill: success")
	r.says(alice.run(r.page.next("--escrow")), "good: it passes verification", "shares needed", "restorable")
	alice.repeat("nodectl cluster status -o wide", `2\s+of\s+2\s+sampled`)
	r.page.end()
}

// sharingID matches the identifier of an escrow in the output of dkek check.
var sharingID = regexp.MustCompile(`(?m)^sharing ID\s+(\S+)`)

func (r *repair) followEscrowPage() {
	r.page = readPage(r.t, "tasks/escrow.md")
	alice, dave := r.at("alice"), r.at("dave")
	dave.run(r.page.next("person new"))
	dave.carry(alice, "dave.person")

	request := alice.start(r.page.next("dkek escrow --threshold")).await(regexp.MustCompile(`waiting for approvals`))
	r.at("bob").run("nodectl approve ID")
	writerName := regexp.MustCompile(`on (\w), for`) // the node that received the request
	writer := r.at(writerName.FindStringSubmatch(request.wait())[1])
	r.says(writer.run(r.page.next("dkek escrow /media/usb")), ".escrow: give it to dave")

	writer.carry(alice, "/media/usb/alice-*.escrow")
	checked := alice.run(r.page.next("dkek check"))
	r.says(checked, "good: it matches", "2 of 4: alice, bob, carol, dave")
	sharing := sharingID.FindStringSubmatch(checked)[1]
	r.says(alice.run("nodectl ceremony show "+r.ceremony), sharing)

	r.page.next("--identity -") // TestEscrowKeyWithAPassphrase runs it
	alice.run(r.page.next("--paper") + "grep ^0 alice.txt > typed.txt")
	r.says(alice.run(r.page.next("typed.txt")), "good: it matches", sharing)
	alice.run("rm alice.txt typed.txt")
	r.page.end()
}

func (r *repair) followExportPage() {
	guide := readPage(r.t, "tasks/existing-card.md") // TestACardsOwnerMovesInAndOut runs the other blocks
	request := r.at("alice").start(guide.find("dkek export --holder")).await(approval)
	r.at("bob").run("nodectl approve ID")
	r.says(request.wait(), "the ceremony is approved")
	write := guide.find("dkek export share-a.pbe")
	r.at("a").run(write)
	r.at("b").run(renamed(write, "a", "b"))
	r.at("alice").repeat("nodectl dkek status", `(?s)(good.*){3}\(export\)`)
}

func isForRekeyOfOneNode(b *block) bool { return b.heading == "A cluster of one node" }

func (r *repair) followRekeyPage() {
	r.page = readPage(r.t, "tasks/rekey.md")
	alice, bob, dave := r.at("alice"), r.at("bob"), r.at("dave")
	alice.repeat(r.page.next("--dry-run"), `generate a new DKEK`)

	rekey := r.page.next("--rekey")
	output := alice.start(rekey).approvedBy(bob, "nodectl approve ID")
	alice.carry(dave, "dave-*.escrow")
	checked := dave.run(r.page.next("dkek check"))
	r.says(checked, "good: it matches", "2 of 3: alice, bob, dave")
	r.says(strings.Join(strings.Fields(output), " "), sharingID.FindStringSubmatch(checked)[1],
		"will see both DKEKs and every key", "can still decrypt all existing keys from old backups",
		"copy the new backup off site", "keep the former escrow files")
	alice.repeat("nodectl dkek status", `step 5 of 5`)

	retired := alice.start(r.page.next("--retire")).approvedBy(bob, "nodectl approve ID")
	r.says(strings.Join(strings.Fields(retired), " "), "can no longer be restored into this cluster",
		"destroy the escrow and share files of the DKEK "+r.kcv, "keep the files of the current DKEK")
	alice.repeat("nodectl dkek status", `(?s)(epoch 3 good.*){3}rekey +done`)
	r.page.blocks = slices.DeleteFunc(r.page.blocks, isForRekeyOfOneNode) // TestRekeyOfOneCard runs them
	r.page.end()

	r.says(alice.run(rekey), "already done")
	if d := r.dkek(); d.Rekey.FormerKCV != r.kcv || len(d.Files) != 1 || slices.Contains(d.Escrow.People, "carol") {
		r.t.Errorf("the DKEK is %+v", d)
	}
	r.wantShares(2, 3)
}

// followSizingPage shortens the measurements, which would otherwise take minutes.
func (r *repair) followSizingPage() {
	r.page = readPage(r.t, "reference/nodes.md")
	alice := r.at("alice")
	alice.repeat("nodectl device list", `(?s)(\bready\b.*){3}`)
	speed := strings.Replace(r.page.next("--for 20s"), "--for 20s", "--for 200ms", 1)
	r.says(alice.run(speed), "CLUSTER")
	r.page.end()
}
