package e2e

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// The operators of docs/getting-started/deploy.md back up their cluster, test its recovery, add Dave to the escrow,
// export the DKEK, and replace it. Finally they measure their devices.
func TestBackupAndDKEKPages(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	r := &repair{deployment: deploy(t)}
	r.narrow = true
	r.followBackupsPage()
	r.followDrillsPage()
	r.followEscrowPage()
	r.followEscrowStoragePage()
	r.followExportPage()
	r.followRekeyPage()
	r.followSizingPage()
}

// requestWithApproval starts the page's next block as Alice, and lets Bob approve with the block after it.
func (r *repair) requestWithApproval(text string) *job {
	r.t.Helper()
	request := r.at("alice").start(r.page.next(text)).await(regexp.MustCompile(`waiting for approvals`))
	r.at("bob").run(r.page.next("approve ID"))
	return request
}

func (r *repair) followBackupsPage() {
	r.page = readPage(r.t, "tasks/backups.md")
	alice := r.at("alice")
	r.page.shows("backups-download", alice.run(r.page.next("cluster backup --out")))
	r.page.shows("backups-inspect", alice.run(r.page.next("backup inspect")))
	status := r.page.next("cluster status")
	r.page.showsSettled("backups-status", alice, status, `stored by alice;[^;]*lose\s+nothing`)
	alice.run("nodectl key create release --type ed25519")
	r.page.showsSettled("backups-behind", alice, status, `lose\s+1\s+key\s+version`)
	r.page.end()
}

func (r *repair) followDrillsPage() {
	r.page = readPage(r.t, "tasks/drills.md")
	alice := r.at("alice")
	r.page.shows("drills-drill", r.requestWithApproval("dkek drill").wait())
	r.page.shows("drills-rehearse", alice.run(r.page.next("--escrow")))
	r.page.showsSettled("drills-status", alice, r.page.next("cluster status"), `2\s+of\s+2\s+sampled`)
	r.page.end()
}

func (r *repair) followEscrowPage() {
	r.page = readPage(r.t, "tasks/escrow.md")
	alice, dave := r.at("alice"), r.at("dave")
	r.page.shows("escrow-person", dave.run(r.page.next("person new")))
	dave.carry(alice, "dave.person")

	request := r.requestWithApproval("dkek escrow --threshold")
	writerName := regexp.MustCompile(`on (\w), for`) // the node that received the request
	writer := r.at(writerName.FindStringSubmatch(request.await(writerName).output)[1])
	written := writer.run(r.page.next("dkek escrow /media/usb"))
	r.page.shows("escrow-request", request.wait(), writerName.String())
	r.page.shows("escrow-write", written)

	writer.carry(alice, "/media/usb/alice.escrow")
	r.page.shows("escrow-check", alice.run(r.page.next("dkek check")))
	r.page.shows("escrow-recorded", alice.run(renamed(r.page.next("ceremony show"), "ID", r.ceremony)))
	r.page.end()
}

func (r *repair) followEscrowStoragePage() {
	r.page = readPage(r.t, "tasks/escrow-storage.md")
	alice := r.at("alice")
	r.page.next("age -p") // TestEscrowKeyWithAPassphrase runs it
	alice.run(r.page.next("--paper") + "grep ^0 alice.txt > typed.txt")
	r.page.shows("paper-check", alice.run(r.page.next("typed.txt")))
	alice.run("rm alice.txt typed.txt")
	r.page.end()
}

func (r *repair) followExportPage() {
	r.page = readPage(r.t, "tasks/dkek-export.md")
	request := r.requestWithApproval("dkek export --holder")
	write := r.page.next("share-a.pbe")
	written := r.at("a").run(write)
	r.at("b").run(renamed(write, "a", "b"))
	r.page.shows("export-request", request.wait(), `on [ab]:`) // the nodes are in the order of their IDs
	r.page.shows("export-write", written)
	r.page.showsSettled("export-status", r.at("alice"), r.page.next("dkek status"), `(?s)(good.*){3}\(export\)`)
	r.page.end()
}

func (r *repair) followRekeyPage() {
	r.page = readPage(r.t, "tasks/rekey.md")
	alice, bob, dave := r.at("alice"), r.at("bob"), r.at("dave")
	r.page.showsSettled("rekey-check", alice, r.page.next("--check"), `obstacles +none`)

	rekey := r.page.next("--rekey")
	output := alice.start(rekey).approvedBy(bob, r.page.next("approve ID"))
	r.page.shows("rekey-run", output)
	alice.carry(dave, "dave.escrow")
	checked := dave.run(r.page.next("dkek check"))
	r.page.shows("rekey-dave", checked)
	sharing := regexp.MustCompile(`(?m)^sharing ID\s+(\S+)`).FindStringSubmatch(checked)[1]
	r.says(strings.Join(strings.Fields(output), " "),
		sharing, "can still decrypt all existing keys from old backups", "copy the new backup off site")

	repairPage := readPage(r.t, "repair/repair-rekey.md") // a resumed rekey ends in the same state
	repairPage.showsSettled("repair-rekey-finished", alice, repairPage.find("dkek status"), `step 5 of 5`)

	retire := alice.start(r.page.next("--retire"))
	const anyFile = `[\w-]+\.escrow \(sharing` // the order of the new files is not fixed
	r.page.shows("rekey-retire", retire.approvedBy(bob, r.page.next("approve ID")), anyFile)
	r.page.showsSettled("rekey-status", alice, r.page.next("dkek status"), `(?s)(epoch 3 good.*){3}rekey +done`)
	r.page.end()

	r.says(alice.run(rekey), "already done")
	if d := r.dkek(); d.Rekey.FormerKCV != r.kcv || len(d.Files) != 1 || slices.Contains(d.Escrow.People, "carol") {
		r.t.Errorf("the DKEK is %+v", d)
	}
	r.wantShares(2, 3)
}

// followSizingPage shortens the measurements, which would otherwise take minutes.
func (r *repair) followSizingPage() {
	r.page = readPage(r.t, "tasks/sizing.md")
	alice := r.at("alice")
	alice.repeat("nodectl device list", `(?s)(\bready\b.*){3}`)
	speed := strings.Replace(r.page.next("--for 20s"), "--for 20s", "--for 200ms", 1)
	const figures, nodeColumns = `[\d.]+ \d+%(?: [\d.]+){3}`, `SUM(?: [ABC]){3}` // the nodes may be in any order
	r.page.shows("sizing-speed", alice.run(speed), figures, nodeColumns)
	r.page.end()
}
