package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/releasetest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// A cluster is deployed with nodes of the previous release, which are then upgraded as the page describes.
func TestReleasedNodesFollowTheUpgradePage(t *testing.T) {
	testtier.Slowest(t)
	testtier.Programs(t, "git", "tar")
	t.Parallel()
	released := releasetest.Previous().Nodectl(t)
	s, nodes := newSite(t), []string{"a", "b", "c"}
	for _, name := range nodes {
		s.at(name).node.Program = released
	}
	d, guide := s.deploy(), readPage(t, "tasks/upgrade.md")
	alice := d.at("alice")
	const healthy = `Keys work on 3 of 3 nodes`

	alice.run(guide.next("cluster upgrade"))
	alice.run(guide.next("ceremony list"))
	alice.repeat(guide.next("cluster status"), healthy)
	guide.next("apt install")
	// This is what the package does on each machine. TestPackagesUnderSystemd installs real packages.
	for _, name := range nodes {
		d.at(name).node.Program = "" // this build
		d.at(name).systemctl("restart keycustodian")
		alice.repeat("nodectl cluster status", healthy)
	}
	alice.repeat("nodectl cluster status -o json", `"upgrade_to"`)
	alice.run(guide.next("cluster upgrade"))
	alice.repeat(`nodectl cluster status -o json > status.json; grep -q '"upgrade_to"' status.json || echo enabled`, `(?m)^enabled$`)
	alice.repeat("nodectl cluster status", healthy)
	guide.next("--seal-copy") // needs a card, so TestASoleNodeErasesItsDKEKInTheUpgrade runs it
	guide.end()
}
