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
	if output := r.follow("device retire"); strings.Contains(alice.run("nodectl cluster status"), "--wiped") {
		t.Errorf("a device is still not retired after\n%s", output)
	}

	r.says(r.at("c").run("cat /etc/keycustodian/config.yaml; ls -l /etc/keycustodian/privkey.pem"), "720h", "-rw-------")
	var encrypted struct{ Data struct{ Ciphertext string } }
	r.must(web.call(t.Context(), http.MethodPost, "transit/encrypt/1", map[string]string{"plaintext": "b2xk"}, &encrypted))
}

// runPrintedCommands is steps 1 to 3, with Alice's custodians.backup. Shell code stands in for scp and ssh.
func (r *rebuild) runPrintedCommands() {
	r.t.Helper()
	alice := r.at("alice")
	for _, found := range addressed.FindAllStringSubmatch(r.page.next("scp"), -1) {
		scp := fmt.Sprintf("scp() { mkdir $3/backups; cp %s $3/backups; }\n", alice.path("custodians.backup"))
		r.at(strings.ToLower(found[2])).run(scp + found[1])
	}
	r.prepareMachines(1)
}

// prepareMachines generates and runs the script. The page's addresses begin at 10.0.0.firstHost.
func (r *rebuild) prepareMachines(firstHost int) {
	r.t.Helper()
	alice := r.at("alice")
	command := addressed.FindStringSubmatch(r.page.next("node commands"))[1]
	for i, name := range r.machines {
		command = renamed(command, fmt.Sprint("10.0.0.", firstHost+i), r.at(name).node.Addr)
	}
	alice.run(command)
	// Each call of this ssh stores its command and input at the next machine.
	ssh := "#!/bin/sh\nshift 2\n"
	for _, name := range r.machines {
		ssh += fmt.Sprintf(`cd %s; test -e command || { printf %%s "$*" > command; exec cat > stdin; }`+"\n",
			r.at(name).home)
	}
	r.must(os.WriteFile(alice.path("ssh.txt"), []byte(ssh), 0o600))
	prepare := addressed.FindStringSubmatch(r.page.next("prepare.sh"))[1]
	alice.run(`install -D ssh.txt stand-ins/ssh && PATH="$PWD/stand-ins:$PATH" ` + prepare + " < /dev/null")
	for _, name := range r.machines {
		machine := r.at(name)
		remote, err := os.ReadFile(machine.path("command"))
		r.must(err)
		machine.run(strings.NewReplacer(r.edits...).Replace(string(remote)) + " < stdin")
	}
}

// setUpWithSentShares is steps 4 to 7.
func (r *rebuild) setUpWithSentShares() {
	r.t.Helper()
	r.at("alice").run("rm -f carol*.escrow")
	commands := addressed.FindAllStringSubmatch(r.page.next("--send-share"), -1)
	foreign := strings.Replace(commands[0][1], "--escrow .", "--escrow "+r.at("bob").path("bob.escrow"), 1)
	r.refused("alice", foreign, "--send-share requires your own escrow file")
	r.hers, r.his = r.at("alice").start(commands[0][1]), r.at("bob").start(commands[1][1])
	r.finish()
	r.says(r.hers.output, "sent your share to a")
	review := regexp.MustCompile(`(?ms)^step 1 .*^-o wide shows the rest.*?\n`).FindString(r.hers.output)
	if lines := strings.Count(review, "\n"); lines == 0 || lines > 50 {
		r.t.Errorf("the review has %d lines, want 1 to 50:\n%s", lines, review)
	}
	if output := r.hers.output; strings.Contains(output, "dkek import") || strings.Contains(output, "copied to") {
		r.t.Errorf("no file is entered at a node, but the output is\n%s", output)
	}
	r.says(r.his.output, "sent your share to b", strings.TrimSpace(r.at("carol").run("grep -o 'age1.*' carol.person")))
	r.at("alice").carry(r.at("carol"), "cluster.json", "carol.escrow")
	r.says(r.paste(r.page.next("dkek check")), r.kcv)
}
