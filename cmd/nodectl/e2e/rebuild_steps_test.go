package e2e

import (
	"fmt"
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"
)

// No person file, escrow file or certificate is copied to a machine, and the Transit port and a schedule return.
func TestARebuildWithPrintedCommands(t *testing.T) {
	t.Parallel()
	r := deploy(t).rebuildOn("a", "b", "c")
	alice, certificate := r.at("alice"), newServerCertificate(t)
	r.at("c").run("echo 'drill-every: 30d' >> /etc/keycustodian/config.yaml")
	web := r.addTransitApplication(certificate)
	// The chain has no final newline, so the printed cat joins its END line to the key's BEGIN line.
	alice.run(`printf %s "$(sed -n '/BEGIN CERT/,/END CERT/p' ` + certificate.file + `)" > fullchain.pem`)
	alice.run(`sed '/BEGIN CERT/,/END CERT/d' ` + certificate.file + " > privkey.pem")
	alice.repeat(`rm -f custodians.backup; nodectl cluster backup --out custodians.backup
nodectl node commands --from custodians.backup 127.0.0.1 127.0.0.1 127.0.0.1`, "--transit-listen")
	for _, name := range r.machines {
		r.at(name).destroy()
	}
	r.each("rm *.person", "alice", "bob")
	r.runPrintedCommands()
	const again = "nodectl node setup --name c --listen 10.0.0.1:7400 --operator carol.person --api-cert-stdin < "
	r.refused("c", again+newServerCertificate(t).file, "will not be overwritten")
	r.refused("spare", again+certificate.file+" --seal-copy absent", "mount the disk")
	r.at("spare").run("test ! -e /etc/keycustodian/privkey.pem")
	r.setUpWithSentShares()
	r.checkAndRetire()
	if status := alice.run("nodectl cluster status"); strings.Contains(status, "--wiped") {
		t.Errorf("a device is still not retired:\n%s", status)
	}

	r.says(r.at("c").run("cat /etc/keycustodian/config.yaml; ls -l /etc/keycustodian/privkey.pem"), "720h", "-rw-------")
	var encrypted struct{ Data struct{ Ciphertext string } }
	r.must(web.call(t.Context(), http.MethodPost, "transit/encrypt/1", map[string]string{"plaintext": "b2xk"}, &encrypted))
}

// runPrintedCommands is step 1, with Alice's custodians.backup.
func (r *rebuild) runPrintedCommands() {
	r.t.Helper()
	restore := readPage(r.t, "repair/restore.md")
	r.copyBackups(restore)
	r.prepareMachines(restore)
}

// prepareMachines generates and runs the script of the page restore. Shell code stands in for ssh.
func (r *rebuild) prepareMachines(restore *page) {
	r.t.Helper()
	alice := r.at("alice")
	command := restore.find("node commands")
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
	prepare := strings.TrimSpace(restore.find("sh -e"))
	alice.run(`install -D ssh.txt stand-ins/ssh && PATH="$PWD/stand-ins:$PATH" ` + prepare + " < /dev/null")
	for _, name := range r.machines {
		machine := r.at(name)
		remote, err := os.ReadFile(machine.path("command"))
		r.must(err)
		machine.run(strings.NewReplacer(r.edits...).Replace(string(remote)) + " < stdin")
	}
}

// setUpWithSentShares is steps 2 and 3.
func (r *rebuild) setUpWithSentShares() {
	r.t.Helper()
	alice, carol := r.at("alice"), r.at("carol")
	carol.carry(alice, "carol.escrow") // the directory also has her old file
	command := r.withCodes(r.page.next("--send-share"))
	foreign := strings.Replace(command, "--escrow .", "--escrow "+r.at("bob").path("bob.escrow"), 1)
	r.refused("alice", foreign, "--send-share requires your own escrow file")
	r.hers, r.his = alice.start(command), r.at("bob").start(command)
	r.finish()
	r.says(r.hers.output, "sent your share to a")
	review := regexp.MustCompile(`(?ms)^step 1 .*^-o wide shows the rest.*?\n`).FindString(r.hers.output)
	if lines := strings.Count(review, "\n"); lines == 0 || (lines > 50 && !r.narrow) {
		r.t.Errorf("the review has %d lines, want 1 to 50:\n%s", lines, review)
	}
	if output := r.hers.output; strings.Contains(output, "dkek enter") || strings.Contains(output, "copied to") {
		r.t.Errorf("no file is entered at a node, but the output is\n%s", output)
	}
	r.says(r.his.output, "sent your share to b", strings.TrimSpace(carol.run("grep -o 'age1.*' carol.person")))
	file := regexp.MustCompile(`carol-[\w-]+\.escrow`).FindString(r.hers.output)
	alice.carry(carol, "cluster.json", file)
	checked := carol.run(renamed(r.page.next("dkek check"), "FILE", file))
	r.says(checked, r.kcv)
	r.says(r.his.output, regexp.MustCompile(`sharing ID\s+(\w+)`).FindStringSubmatch(checked)[1])
}

// checkAndRetire disposes of the old devices.
func (r *rebuild) checkAndRetire() {
	r.t.Helper()
	r.at("alice").repeat("nodectl cluster status", `Keys work on 3 of 3`)
	r.at("alice").run(renamed(readPage(r.t, "repair/restore.md").find("retire b c"), "b c", "a b c"))
}
