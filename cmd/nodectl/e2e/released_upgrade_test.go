package e2e

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/dev/releasetest"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// upgradeClients is how many clients use keys all the time, with upgradePause between their requests.
const upgradeClients, upgradePause = 2, 10 * time.Millisecond

// The nodes of a cluster of a released version are upgraded to this one, one after the other,
// while clients make and use keys. Nodes of both versions deal new shares and replace the DKEK. A backup by
// the release's nodectl is restored, and then the new features are enabled. No key is lost.
func TestReleasedClusterIsUpgraded(t *testing.T) {
	testtier.Programs(t, "git")
	t.Parallel()
	releasetest.Each(t, func(t *testing.T, r releasetest.Release) {
		t.Parallel()
		old, rekeys := r.Nodectl(t), r.Has(t, "node/api/rekey.go")
		newFeatures := r.Upgraded < fsm.CommandVersion
		p := proctest.StartCluster(t, 3, func(p *proctest.Cluster) { p.Program = old })
		l := proctest.NewLedger(t)
		l.Pause = upgradePause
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
				if newFeatures {
					p.MustFail(1, "cluster", "upgrade", "--yes")
				}
				if uint64(r.Upgraded) < fsm.KeyTypeSince(hsm.ECDSASecp256k1) {
					wantCurvesRefused(p)
				}
				if rekeys {
					p.Nodectl(nil, "dkek", "rekey", "--before", p.Path("backup"), "--yes")
				} else if said := p.MustFail(1, "dkek", "rekey", "--before", p.Path("backup"), "--yes"); !strings.Contains(said, "upgrade every member") {
					t.Errorf("a rekey among two versions: %s", said)
				}
				l.AwaitProgress(p)
			}
		}
		stop()
		t.Log(l)
		awaitVersion(p, r.Upgraded)
		if rekeys { // earlier releases cannot read who has deleted a key
			p.AwaitAgreement() // a restore sets aside for good what an interrupted creation has left in a device
			restoreAll(p, backupBy(t, old, p))
		}
		p.Eventually("the status says whether features are not enabled", func(context.Context) error {
			if status := p.Nodectl(nil, "cluster", "status"); strings.Contains(status, "not enabled") != newFeatures {
				return errors.New(status)
			}
			return nil
		})
		p.Nodectl(nil, "cluster", "upgrade", "--yes")
		awaitVersion(p, fsm.CommandVersion)
		l.CheckStates(p)
		l.EnableAll(p)
		keys := p.AwaitAgreement()
		l.Compare(keys)
		l.CheckKeysUsable(p)
		p.CheckDevices(keys)
	})
}

// wantCurvesRefused checks that every node refuses keys on the generic curves, and that the user is told to upgrade.
func wantCurvesRefused(p *proctest.Cluster) {
	p.T.Helper()
	for _, n := range p.Nodes {
		for _, keyType := range []string{"ecdsa-secp256k1", "ecdsa-p192"} {
			stderr := p.MustFail(1, "--addr", n.Addr, "key", "create", "curve", "--type", keyType, "--legacy")
			if !strings.Contains(stderr, "nodectl cluster upgrade") {
				p.T.Errorf("the refusal of %s at %s does not mention the upgrade: %s", keyType, n.Addr, stderr)
			}
		}
	}
}

// backupBy makes a backup with another nodectl, and returns its file.
func backupBy(t *testing.T, nodectl string, p *proctest.Cluster) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "backup")
	mustRun(t, `"$@"`, nodectl, "--cluster", p.Path("cluster.json"), "--key", p.Path("alice.pem"), "cluster", "backup", "--out", file)
	return file
}

func awaitVersion(p *proctest.Cluster, version int) {
	p.T.Helper()
	p.Eventually(fmt.Sprint("the cluster has command version ", version), func(ctx context.Context) error {
		status, _, err := p.Client().Status(ctx)
		if err == nil && int(status.CommandVersion) != version {
			err = fmt.Errorf("command version %d", status.CommandVersion)
		}
		return err
	})
}
