package e2e

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/releasetest"
	"github.com/keycustodian/keycustodian/internal/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// upgradeClients is how many clients use keys all the time.
const upgradeClients = 2

// The nodes of a cluster of a released version are upgraded to this one, one after the other,
// while clients make and use keys. Nodes of both versions deal new shares. No key is lost.
func TestReleasedClusterIsUpgraded(t *testing.T) {
	testtier.Programs(t, "git")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if testing.Short() {
			t.Skip("takes long: in a short run only TestKillsUnderLoad has processes")
		}
		t.Parallel()
		old := releasetest.Release{Commit: filepath.Base(r.folder)}.Nodectl(t)
		p := proctest.StartCluster(t, 3, func(p *proctest.Cluster) { p.Program = old })
		l := proctest.NewLedger(t)
		stop := p.Load(proctest.Seed(t), l, upgradeClients, nil)
		l.AwaitProgress(p)
		for i, n := range p.Nodes {
			n.Stop()
			n.Program = ""
			n.Start()
			n.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
			l.AwaitProgress(p)
			if i == 0 {
				p.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "dkek", "reshare", "--reason", "half way")
				if said := p.MustFail(1, "dkek", "rekey", "--before", p.Path("backup"), "--yes"); !strings.Contains(said, "upgrade every member") {
					t.Errorf("a rekey among two versions: %s", said)
				}
				l.AwaitProgress(p)
			}
		}
		stop()
		t.Log(l)
		awaitNewestVersion(p)
		l.States(p)
		l.Revive(p)
		keys := p.AwaitAgreement()
		l.Compare(keys)
		l.EveryKeyAnswers(p)
		p.CheckDevices(keys)
	})
}

func awaitNewestVersion(p *proctest.Cluster) {
	p.T.Helper()
	p.Eventually("the cluster uses all that this version knows", func(ctx context.Context) error {
		status, _, err := p.Client().Status(ctx)
		if err == nil && status.CommandVersion != fsm.CommandVersion {
			err = fmt.Errorf("command version %d", status.CommandVersion)
		}
		return err
	})
}
