package e2e

import (
	"slices"
	"strings"
)

// isForStolenMachine selects the blocks of docs/repair/stolen.md that TestDeployUnderSystemd runs.
func isForStolenMachine(b *block) bool { return b.heading == "A whole machine" }

// stolen follows docs/repair/stolen.md, except for the theft of a whole machine.
func (r *repair) stolen() {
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
