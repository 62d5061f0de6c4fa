package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// The cluster of docs/getting-started/deploy.md loses a machine and then a device to a thief, and follows
// docs/repair/stolen.md. The blank device in between is the example of docs/repair/repair.md.
func TestStolenPage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	r := &repair{deployment: deploy(t), page: readPage(t, "repair/stolen.md")}
	r.narrow = true
	alice := r.at("alice")
	r.replaceStolenMachine("d")
	r.retireStolenDKEK()
	status := alice.repeat("nodectl cluster status", `(?s)Keys work on 3 of 3(.*ready +1 of 1){3}`)
	r.says(status, "last used by c, is lost with a former DKEK")

	r.replaceDevice()
	start := readPage(t, "repair/repair.md")
	alice.repeat(start.next("cluster diagnose"), `(?s)no usable device on b.*device replace`)
	start.end()
	r.approved(`nodectl device replace --node b --reason "card stolen" --wait`)
	alice.run(r.page.next("card stolen"))
	for _, command := range []string{"operator remove", "client remove", "nodectl audit"} {
		r.page.next(command) // TestAccessPages runs it
	}
	r.page.end()
	r.allRetired()
	r.appSigns()
}

// replaceStolenMachine destroys c, and follows the page up to Carol's check, with a new machine of this name.
func (r *repair) replaceStolenMachine(name string) {
	r.t.Helper()
	alice, bob, machine := r.at("alice"), r.at("bob"), r.at(name)
	r.at("c").destroy()
	alice.carry(machine, "cluster.json")
	bob.run("cp cluster.json late.json")
	machine.run(renamed(r.page.next("node setup"), "d", name))

	replace := r.begin("alice", renamed(r.page.next("--stolen --with"), "CODE-D", machine.code)).await(approval)
	approved := bob.run("nodectl approve ID")
	output := replace.wait() + approved
	r.says(output, "removed c", "the thief still has", "db/tables", "must show the sharing", "operators who did not take part")
	r.says(bob.run("nodectl --cluster late.json approve ID"), "already done", "your cluster file still trusts it")
	for _, person := range []string{"alice", "bob"} { // their former files are still there
		if !regexp.MustCompile(person + `-[\w-]+\.escrow:\s+checked`).MatchString(output) {
			r.t.Errorf("the new escrow file of %s was not checked:\n%s", person, output)
		}
	}

	alice.carry(r.at("carol"), "carol-*.escrow")
	checked := r.begin("carol", r.page.next("dkek check")).wait()
	r.says(checked, r.dkek().KCV)
}

// retireStolenDKEK follows the page's step that erases the shares of the former DKEK.
func (r *repair) retireStolenDKEK() {
	r.t.Helper()
	r.at("alice").start(r.page.next("--retire")).approvedBy(r.at("bob"), "nodectl approve ID")
	if now := r.dkek(); now.Rekey.FormerKCV != r.kcv || now.Rekey.Step != "done" || len(now.Holders) != 3 {
		r.t.Errorf("the DKEK is %+v", now)
	}
}

// approved runs a command of Alice, which Bob approves if it asks for that.
func (r *repair) approved(command string) {
	r.t.Helper()
	j := r.at("alice").start(command)
	if j.until(func() bool { return approval.MatchString(j.output) }); approval.MatchString(j.output) {
		r.at("bob").run("nodectl approve ID")
	}
	j.wait()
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
