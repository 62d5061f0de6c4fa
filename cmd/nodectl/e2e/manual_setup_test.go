package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
)

// manualSetup is a site whose nodes are configured without node setup.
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

// setUpCluster prepares the running nodes a, b and c. Alice and Bob then make a cluster of them, without an escrow and
// without dual control.
func (m manualSetup) setUpCluster() {
	m.t.Helper()
	alice, bob := m.at("alice"), m.at("bob")
	for _, name := range []string{"a", "b", "c"} {
		machine := m.at(name)
		alice.carry(machine, "*.person")
		machine.run("nodectl node prepare --operator alice.person --operator bob.person --operator carol.person > " + name + ".code")
		machine.carry(alice, name+".code")
		machine.carry(bob, name+".code")
	}
	m.each(m.guide.find("export NODECTL_CLUSTER"), "alice", "bob")
	const setUp = "nodectl cluster setup $(cat a.code b.code c.code) alice.person bob.person carol.person " +
		"--no-escrow --no-dual-control --yes"
	hers, his := alice.start(setUp), bob.start(setUp)
	hers.wait()
	his.wait()
	alice.run("rm *.backup")
}

func TestManualSetup(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	m := newSite(t).withPeople().manually()
	m.says(m.startNode("a"), "the copy matches")
	m.startNode("b")
	m.startNode("c")
	m.setUpCluster()
	status := m.at("alice").repeat("nodectl cluster status", `(?s)Keys work on 3 of 3.*1 voter, 1 share`)
	m.says(status, "no escrow or export", "dual control is off")
}
