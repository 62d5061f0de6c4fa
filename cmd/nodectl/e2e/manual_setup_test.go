package e2e

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// manualSetup is a site that follows the single commands in the help of cluster init.
type manualSetup struct{ *repair }

func (d *deployment) manually() manualSetup { return manualSetup{&repair{deployment: d}} }

// startNode sets up a machine without node setup, and starts its node.
func (m manualSetup) startNode(name string) string {
	m.t.Helper()
	return m.at(name).run(renamed(`nodectl seal new --out /media/usb/a.seal
systemd-creds encrypt --name=seal --with-key=tpm2 --tpm2-pcrs=23 /media/usb/a.seal /etc/keycustodian/seal.cred
cat > /etc/keycustodian/config.yaml <<END
name: a
listen: 10.0.0.1:7400
dir: /var/lib/keycustodian
socket: /run/keycustodian/socket
seal-source: credential:seal
END
systemctl enable --now keycustodian
nodectl seal check /media/usb/a.seal
`, "a", name))
}

// initialise creates the cluster on the machine a, and gives its cluster file to Alice and Bob.
func (m manualSetup) initialise() {
	m.t.Helper()
	first := m.at("a")
	m.at("alice").carry(first, "*.person")
	first.run("nodectl cluster init --operator alice.person --operator bob.person --operator carol.person " +
		"--approvals 2 --out cluster.json")
	first.carry(m.at("alice"), "cluster.json")
	first.carry(m.at("bob"), "cluster.json")
	m.each(m.guide.find("export NODECTL_CLUSTER"), "alice", "bob")
}

// join adds a started node to the cluster. Alice and Bob accept it as a member.
func (m manualSetup) join(name string) (joined, refreshed string) {
	m.t.Helper()
	alice, machine := m.at("alice"), m.at(name)
	alice.run("nodectl cluster token --wait > " + name + ".token")
	alice.carry(machine, name+".token")
	joined = machine.run("nodectl cluster join --token-file " + name + ".token")
	m.awaitMember(name)
	refreshed = m.each("nodectl cluster refresh", "alice", "bob")
	m.each("nodectl cluster accept", "alice", "bob")
	return joined, refreshed
}

// createDKEK has Alice request the DKEK, and Bob approve it.
func (m manualSetup) createDKEK() {
	m.t.Helper()
	creating := m.at("alice").start(`nodectl dkek create --reason "first deal"`).await(approval)
	if review := m.at("bob").run("nodectl approve ID"); strings.Contains(strings.ToLower(review), "cluster file") {
		m.t.Errorf("Bob is warned although he has accepted every member:\n%s", review)
	}
	creating.wait()
}

func TestManualSetup(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	m := newSite(t).withPeople().manually()
	m.says(m.startNode("a"), "the copy matches")
	m.startNode("b")
	m.startNode("c")
	m.initialise()
	joined, refreshed := m.join("b")
	m.says(joined, "this is b, key")
	m.says(refreshed, "new member in the cluster file: b, key", "you have not accepted b")
	m.join("c")
	m.createDKEK()
	status := m.at("alice").repeat("nodectl cluster status", `(?s)Keys work on 3 of 3.*1 voter, 1 share`)
	m.says(status, "no escrow or export", "dual control is off")
}
