package e2e

import (
	"fmt"
	"regexp"
	"strings"
)

// rebuild is a deployment whose operators follow docs/repair/repair-everything.md.
type rebuild struct {
	*repair
	machines  []string // in the place of a, b and c
	hers, his *job     // cluster setup of Alice and Bob
	edits     []string // pairs of old and new text, which Alice replaces in the script of node commands
	renewed   string   // the person who has new keys since the escrow, if any
}

func (d *deployment) rebuildOn(machines ...string) *rebuild {
	return &rebuild{repair: &repair{d, readPage(d.t, "repair/repair-everything.md")}, machines: machines}
}

// rebuildAllMachines rebuilds the cluster on other machines, after a rehearsal. Damaged files are refused.
func (r *repair) rebuildAllMachines() {
	alice := r.at("alice")
	checkUnchanged := r.recordConfiguration()
	r.each("rm -f custodians.backup", "alice", "bob")
	alice.run("nodectl cluster backup --out custodians.backup")
	b := &rebuild{repair: r, machines: []string{"a", "b", "c"}}
	for _, name := range b.machines {
		r.at(name).destroy()
	}
	rehearse := strings.TrimSpace(readPage(r.t, "tasks/backups.md").find("--escrow"))
	rehearse = strings.Replace(rehearse, "--escrow .", "--escrow alice.escrow", 1)
	for _, name := range []string{"alice", "carol"} { // Carol has no cluster file
		r.says(r.begin(name, renamed(rehearse, "alice", name)).wait(),
			r.kcv, "any 2 of alice, bob, carol", "db/tables@1", "for root-ca", "users with a key: app", "not verified")
	}
	b.runPrintedCommands()
	for _, file := range []string{"custodians.backup", "alice.escrow"} {
		alice.run("head -c -40 " + file + " > damaged-file")
		r.refused("alice", renamed(rehearse, file, "damaged-file"), "damaged-file")
		r.refused("alice", renamed(b.setUpCommand(0), file, "damaged-file"), "damaged-file")
	}
	b.setUpWithSentShares()
	b.checkAndRetire()
	checkUnchanged()
}

// recordConfiguration returns a function that checks that the clients, rules, policy and key URIs are still the same.
func (r *repair) recordConfiguration() (checkUnchanged func()) {
	alice, app := r.at("alice"), r.at("app")
	alice.run("rm -f before.yaml; nodectl export --out before.yaml")
	const listKeyURIs = "nodectl agent -- " + listToken + " --only-urls" // they contain the token's serial number
	app.run(listKeyURIs + " > key-uris; grep -q 'serial=.*tables' key-uris")
	return func() {
		app.run(listKeyURIs + " | diff key-uris -")
		alice.run("nodectl apply before.yaml --diff --prune")
		r.says(alice.run("nodectl key rule show root-ca"), "2 of alice, bob")
	}
}

// setUpMachines prepares the machines with person files, and with more flags by machine.
func (r *rebuild) setUpMachines(flags map[string]string) {
	r.t.Helper()
	const command = "nodectl node setup --name a --listen 10.0.0.1:7400 --seal-copy /media/usb " +
		"--operator alice.person --operator bob.person --operator carol.person "
	for _, name := range r.machines {
		r.at("alice").carry(r.at(name), "*.person")
		r.at(name).run(renamed(command, "a", name) + flags[name])
	}
}

// withCodes makes a cluster setup of the page name the codes of the new machines.
func (r *rebuild) withCodes(command string) string {
	return renamed(command, "CODE-A CODE-B CODE-C", "CODE-"+strings.ToUpper(strings.Join(r.machines, " CODE-")))
}

// setUpCommand returns the cluster setup with person files of Alice (0) or Bob (1), for a single backup file and for
// escrow files that are entered at the nodes.
func (r *rebuild) setUpCommand(operator int) string {
	files := "custodians.backup --escrow " + []string{"alice", "bob"}[operator] + ".escrow"
	command := strings.TrimSpace(r.page.find("CODE-C alice.person"))
	return r.withCodes(renamed(command, "backups --escrow . --send-share", files))
}

func (r *rebuild) start() {
	r.hers, r.his = r.begin("alice", r.setUpCommand(0)), r.begin("bob", r.setUpCommand(1))
}

var asksForFiles = regexp.MustCompile(`(?s)run:\s+nodectl.*run:\s+nodectl.*--with\s+\S+\s`)

// await serves the terminals until done returns true. Neither operator's command may end meanwhile.
func (r *rebuild) await(done func() bool) {
	r.t.Helper()
	if r.hers.until(func() bool { return r.his.ended || done() }); r.hers.ended || r.his.ended {
		r.t.Fatalf("ended too early:\n%v\n%v", r.hers, r.his)
	}
}

// enterFiles enters these people's escrow files at the nodes, with the commands that the plan must print.
func (r *rebuild) enterFiles(first, second string) {
	r.t.Helper()
	r.await(func() bool { return asksForFiles.MatchString(r.hers.output) })
	var jobs []*job
	for i, person := range []string{first, second} {
		command := fmt.Sprintf("nodectl --addr unix:/run/keycustodian/socket dkek enter "+
			"%[1]s.escrow --identity %[1]s.key --with %s,%s", person, first, second)
		// Alice has only the first person's file, so her command cannot know the name of the second.
		printed := renamed(command, second+".escrow", ".")
		if person == r.renewed {
			printed = renamed(printed, person+".key", "OLD-KEYFILE")
		}
		r.says(r.hers.output, "on "+r.machines[i]+", run: "+printed)
		jobs = append(jobs, r.begin(r.machines[i], command))
	}
	for _, j := range jobs {
		j.wait()
	}
}

// finish waits for the end of the plan. The application then needs only the new cluster file.
func (r *rebuild) finish() {
	r.t.Helper()
	if r.hers.until(func() bool { return r.his.err != nil }); r.hers.ended {
		r.hers.wait()
	}
	r.says(r.his.wait(), "KCV "+r.kcv)
	r.at("alice").carry(r.at("app"), "cluster.json")
	r.appSigns()
}
