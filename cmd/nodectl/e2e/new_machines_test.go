package e2e

import (
	"fmt"
	"os"
	"strings"
)

// newMachines is a deployment whose operators follow docs/repair/restore.md onto blank machines only.
type newMachines struct {
	*repair
	machines []string // in the place of a, b and c
	edits    []string // pairs of old and new text, which Alice replaces in the script of node commands
}

func (d *deployment) onNewMachines(machines ...string) *newMachines {
	return &newMachines{repair: &repair{deployment: d, page: readPage(d.t, "repair/restore.md")}, machines: machines}
}

// prepareMachines generates and runs the script of the page. Shell code stands in for ssh.
func (r *newMachines) prepareMachines() {
	r.t.Helper()
	alice := r.at("alice")
	command := r.page.find("node commands")
	for i, name := range r.machines {
		command = renamed(command, fmt.Sprint("10.0.0.", 4+i), r.at(name).node.Addr)
	}
	alice.run(command)
	// Each call of this ssh stores its command and input at the next machine.
	ssh := "#!/bin/sh\nshift 2\n"
	for _, name := range r.machines {
		ssh += fmt.Sprintf(`cd %s; test -e command || { printf %%s "$*" > command; exec cat > stdin; }`+"\n",
			r.at(name).home)
	}
	r.must(os.WriteFile(alice.path("ssh.txt"), []byte(ssh), 0o600))
	prepare := strings.TrimSpace(r.page.find("sh -e"))
	alice.run(`install -D ssh.txt stand-ins/ssh && PATH="$PWD/stand-ins:$PATH" ` + prepare + " < /dev/null")
	for _, name := range r.machines {
		machine := r.at(name)
		remote, err := os.ReadFile(machine.path("command"))
		r.must(err)
		machine.run(strings.NewReplacer(r.edits...).Replace(string(remote)) + " < stdin")
	}
}

// setUpMachines prepares the machines with person files, and with more flags by machine.
func (r *newMachines) setUpMachines(flags map[string]string) {
	r.t.Helper()
	const command = "nodectl node setup --name a --listen 10.0.0.1:7400 --seal-copy /media/usb " +
		"--operator alice.person --operator bob.person --operator carol.person "
	for _, name := range r.machines {
		r.at("alice").carry(r.at(name), "*.person")
		r.at(name).run(renamed(command, "a", name) + flags[name])
	}
}

// withCodes makes a command of the page name the codes of the new machines.
func (r *newMachines) withCodes(command string) string {
	return renamed(command, "CODE-A CODE-B CODE-C", "CODE-"+strings.ToUpper(strings.Join(r.machines, " CODE-")))
}

// restoreCommand returns the command of step 3, with the codes of the new machines.
func (r *newMachines) restoreCommand() string {
	command := strings.TrimSpace(r.page.find("CODE-D CODE-E"))
	return r.withCodes(renamed(command, "CODE-D CODE-E", "CODE-A CODE-B CODE-C"))
}

// restoreFromBackup is steps 1, 3 and 4, with Alice's custodians.backup.
func (r *newMachines) restoreFromBackup() {
	r.t.Helper()
	r.copyBackups(r.page)
	r.restore(r.restoreCommand())
	r.at("alice").carry(r.at("app"), "cluster.json")
	r.appSigns()
}

// checkAndRetire disposes of the old devices.
func (r *newMachines) checkAndRetire() {
	r.t.Helper()
	r.at("alice").repeat("nodectl cluster status", `Keys work on 3 of 3`)
	r.at("alice").run(renamed(r.page.find("retire b c"), "b c", "a b c"))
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

// rehearseOffline follows docs/tasks/backups.md with Alice's custodians.backup. Damaged files are refused.
func (r *repair) rehearseOffline() {
	rehearse := strings.TrimSpace(readPage(r.t, "tasks/backups.md").find("--escrow"))
	rehearse = strings.Replace(rehearse, "--escrow .", "--escrow alice.escrow", 1)
	for _, name := range []string{"alice", "carol"} { // Carol has no cluster file
		r.says(r.begin(name, renamed(rehearse, "alice", name)).wait(),
			r.kcv, "any 2 of alice, bob, carol", "db/tables@1", "for root-ca", "users with a key: app", "not verified")
	}
	for _, file := range []string{"custodians.backup", "alice.escrow"} {
		r.at("alice").run("head -c -40 " + file + " > damaged-file")
		r.refused("alice", renamed(rehearse, file, "damaged-file"), "damaged-file")
	}
	r.at("alice").run("rm damaged-file")
	r.at("carol").run("rm custodians.backup")
}
