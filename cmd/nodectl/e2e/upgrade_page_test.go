package e2e

import (
	"testing"

	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
)

// The nodes of a deployed cluster go back to the newest release, and are then upgraded as the page describes.
func TestReleasedNodesFollowTheUpgradePage(t *testing.T) {
	testtier.Long(t)
	testtier.Programs(t, "git", "tar")
	t.Parallel()
	released := releasetest.Newest().Nodectl(t)
	d, guide := deploy(t), readPage(t, "tasks/upgrade.md")
	alice := d.at("alice")
	const healthy = `Keys work on 3 of 3 nodes`
	// restartNodes does what the package does on each machine. TestPackagesUnderSystemd installs real packages.
	restartNodes := func(program string) {
		for _, name := range []string{"a", "b", "c"} {
			d.at(name).node.Program = program
			d.at(name).systemctl("restart keycustodian")
			alice.repeat("nodectl cluster status", healthy)
		}
	}
	restartNodes(released)

	d.narrow = true
	alice.run(guide.next("ceremony list"))
	guide.showsSettled("upgrade-before", alice, guide.next("cluster status"), healthy)
	guide.next("apt install")
	restartNodes("" /* this build */)
	guide.showsSettled("upgrade-enable", alice, guide.next("cluster upgrade"), "nothing to do")
	guide.showsSettled("upgrade-after", alice, guide.next("cluster status"), healthy)
	guide.end()
}
