package e2e

import (
	"slices"
	"strings"
)

// isForStolenMachine selects the blocks of docs/repair/stolen.md that TestDeployUnderSystemd runs.
func isForStolenMachine(b *block) bool { return b.heading == "A whole machine" }

// stolen follows docs/repair/stolen-credentials.md, and then the rest of docs/repair/stolen.md. It comes last, since the
// cluster is left without its client.
func (r *repair) stolen() {
	r.page = readPage(r.t, "repair/stolen-credentials.md")
	alice := r.at("alice")
	r.at("dave").run("nodectl client new --out dave.pem")
	r.at("dave").carry(alice, "dave.pem.pub")
	r.approved("nodectl client add --name dave --public dave.pem.pub --role approver")
	r.approved("nodectl key rule set root-ca --approvals 2 --approvers alice,bob,dave --wait")

	alice.carry(r.at("carol"), "cluster.json")
	r.at("carol").run("nodectl --cluster cluster.json --key carol.pem key create planted --type ecdsa-p256")
	r.shutOut("carol", "operator remove")
	r.says(r.follow("operator made"), "carol created key planted")
	r.shutOut("dave", "client remove dave")
	r.shutOut("app", "client remove app")
	r.page.end()

	r.page = readPage(r.t, "repair/stolen.md")
	r.page.blocks = slices.DeleteFunc(r.page.blocks, isForStolenMachine)
	r.replaceDevice()
	r.says(r.follow("device replace"), "last used by b, still has the DKEK")
	r.allRetired()
	r.refused("alice", "nodectl dkek create --reason stolen", "nodectl dkek rekey")
	r.page.end()
}

// approved runs a command of Alice, which Bob approves if it asks for that.
func (r *repair) approved(command string) {
	r.t.Helper()
	j := r.at("alice").start(command)
	if j.until(func() bool { return approval.MatchString(j.output) }); approval.MatchString(j.output) {
		r.at("bob").run("nodectl ceremony approve ID")
	}
	if _, err := j.result(); err != nil { // it does not wait for the approval
		r.at("alice").run(command)
	}
}

// shutOut checks that the key at a place works before the next block of the page, and not after it.
func (r *repair) shutOut(name, block string) {
	r.t.Helper()
	r.at("alice").carry(r.at(name), "cluster.json")
	ask := "nodectl --cluster cluster.json --key " + name + ".pem cluster refresh"
	r.at(name).run(ask)
	r.follow(block)
	r.at(name).repeat(ask+" || echo shut out", "shut out")
}

func (r *repair) says(output string, texts ...string) {
	r.t.Helper()
	for _, text := range texts {
		if !strings.Contains(strings.Join(strings.Fields(output), " "), text) {
			r.t.Errorf("no %q in\n%s", text, output)
		}
	}
}

// allRetired checks that the page has left no warning about a former device.
func (r *repair) allRetired() {
	r.t.Helper()
	for _, d := range r.dkek().FormerDevices {
		if d.Open > 0 {
			r.t.Errorf("%s does not retire %+v", r.page.name, d)
		}
	}
}
