package e2e

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// manualSetup is a site that follows docs/tasks/manual-setup.md. Its methods return the output that the page shows.
type manualSetup struct{ *repair }

func (d *deployment) manually() manualSetup {
	d.t.Helper()
	return manualSetup{&repair{deployment: d, page: readPage(d.t, "tasks/manual-setup.md")}}
}

// startNode sets up a machine, and starts its node.
func (m manualSetup) startNode(name string) string {
	m.t.Helper()
	return m.at(name).run(renamed(m.page.find("seal new"), "a", name))
}

// initialise creates the cluster on the machine a, and gives its cluster file to Alice and Bob.
func (m manualSetup) initialise() string {
	m.t.Helper()
	first := m.at("a")
	m.at("alice").carry(first, "*.person")
	output := first.run(m.page.find("cluster init"))
	first.carry(m.at("alice"), "cluster.json")
	first.carry(m.at("bob"), "cluster.json")
	m.each(m.guide.find("export NODECTL_CLUSTER"), "alice", "bob")
	return output
}

// join adds a started node to the cluster. Alice and Bob accept it as a member.
func (m manualSetup) join(name string) (joined, refreshed string) {
	m.t.Helper()
	alice, machine := m.at("alice"), m.at(name)
	alice.run(renamed(m.page.find("cluster token"), "b", name))
	alice.carry(machine, name+".token")
	joined = machine.run(renamed(m.page.find("cluster join"), "b", name))
	m.awaitMember(name)
	refreshed = m.each(m.page.find("cluster refresh"), "alice", "bob")
	m.each(m.page.find("cluster accept"), "alice", "bob")
	return joined, refreshed
}

// createDKEK has Alice request the DKEK, and Bob approve it.
func (m manualSetup) createDKEK() string {
	m.t.Helper()
	creating := m.at("alice").start(m.page.find("dkek create")).await(approval)
	if review := m.at("bob").run(m.page.find("approve ID")); strings.Contains(strings.ToLower(review), "cluster file") {
		m.t.Errorf("Bob is warned although he has accepted every member:\n%s", review)
	}
	return creating.wait()
}

func TestManualSetupPage(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	m := newSite(t).withPeople().manually()
	m.narrow = true
	m.page.shows("manual-start", m.startNode("a"))
	m.startNode("b")
	m.startNode("c")
	m.page.shows("manual-init", m.initialise())
	joined, refreshed := m.join("b")
	m.page.shows("manual-join", joined)
	m.page.shows("manual-refresh", refreshed)
	m.join("c")
	m.page.shows("manual-dkek", m.createDKEK())
	m.page.showsSettled("manual-status", m.at("alice"), m.page.next("cluster status"), `(?s)Keys work on 3 of 3.*1 voter, 1 share`)
	m.page.end()
}
