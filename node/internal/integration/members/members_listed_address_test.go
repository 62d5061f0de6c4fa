package members_test

import (
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A node moves away and back again. At its last start, its snapshot lists the right address, but a later
// log entry has changed it.
func TestListedAddressIsUpdatedDespiteAStaleSnapshot(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	noAddressRace(t)
	clustertest.NeedsOwnRaft(t)
	for name, hasStartupList := range map[string]bool{"with a startup list": true, "without": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := nodetest.Start(t, 3)
				cluster, m := moves{t, c}, c.Members[1]
				home := m.Host
				clustertest.Must(t, clustertest.TakeSnapshot(m.Node))
				cluster.stop(1)
				cluster.move(1, "127.0.7.0")
				cluster.start(1)
				cluster.serves("away")

				cluster.stop(1)
				clustertest.ForgetCommits(m)
				if !hasStartupList {
					clustertest.RemoveFile(m.Config.Memory, members.MemberListFile)
				}
				cluster.move(1, home)
				cluster.start(1)
				cluster.serves("back")
			})
		})
	}
}
