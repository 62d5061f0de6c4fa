package e2e

import (
	"context"
	"crypto"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

// wantRestoreRefusal checks that cluster restore fails with this exit code, and prints want.
func wantRestoreRefusal(p *proctest.Cluster, code int, want string, args ...string) {
	p.T.Helper()
	got, _, messages := p.Try(nil, p.RestoreArgs(args...)...)
	if got != code || !strings.Contains(messages, want) {
		p.T.Errorf("nodectl cluster restore %s: exit %d, want %d and %q\n%s", strings.Join(args, " "), got, code, want, messages)
	}
}

// awaitLostLeader waits until n has started, and has noticed that the cluster has no leader.
func awaitLostLeader(p *proctest.Cluster, n *proctest.Node) {
	p.T.Helper()
	p.Eventually(n.Name+" has no leader", func(ctx context.Context) error {
		report, err := p.Client(n).RestoreEvidence(ctx)
		if err == nil && report.HasLeader {
			err = fmt.Errorf("%+v", report.Log)
		}
		return err
	})
}

// Two of three machines are destroyed. The survivor continues alone.
func TestRestoreFromOneSurvivor(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	publics := map[string]crypto.PublicKey{}
	for i := range 3 {
		name := fmt.Sprintf("db/%d", i)
		publics[name] = p.CreateKey(name)
	}
	last := p.Nodes[2]
	p.Eventually("the last one's device has all keys", func(ctx context.Context) error {
		var list api.Devices
		_, err := p.Client(last).Do(ctx, api.DeviceList, nil, &list)
		for _, d := range list.Devices {
			if d.Name == last.Name && (d.Restored == nil || d.Restored.Done < 3) {
				return fmt.Errorf("%+v", d.Restored)
			}
		}
		return err
	})
	lost := []string{"--lost", "node-1,node-2", "--reason", "burnt", "--yes"}
	wantRestoreRefusal(p, 1, "has a leader", lost...)
	for _, n := range p.Nodes[:2] {
		n.Destroy()
	}
	p.Nodes = []*proctest.Node{last}
	awaitLostLeader(p, last)

	wantRestoreRefusal(p, 1, "name each with --lost", "--yes")
	wantRestoreRefusal(p, 2, `cannot give up "node-3"`, "--lost", "node-1,node-2,node-3", "--yes")
	wantRestoreRefusal(p, 1, "too few DKEK shares", lost...)                // this cluster has no escrow
	wantRestoreRefusal(p, 2, "these members are given up", "--accept-loss") // the review, without --yes
	p.Nodectl(nil, "person", "new", "mallory", "--dir", p.Dir, "--no-passphrase")
	wantRestoreRefusal(p, 3, "cannot collect the evidence of node-3", append(lost, "--key", p.Path("mallory.pem"))...)
	for name, public := range publics { // the survivor serves until it switches
		p.AwaitSignature(last, name, public)
	}

	p.Restore(append(lost, "--accept-loss")...)
	last.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	for name, public := range publics {
		p.AwaitSignature(last, name, public)
	}
	p.Nodectl(nil, "key", "create", "db/after", "--type", "ecdsa-p256")
	if status := p.Nodectl(nil, "cluster", "status"); !strings.Contains(status, "can no longer reconstruct the DKEK") {
		t.Errorf("status says\n%s", status)
	}
	if oldLogs, _ := filepath.Glob(last.File("raft-before-*")); len(oldLogs) != 1 {
		t.Errorf("the old logs are %q", oldLogs)
	}
	last.Stop()
}

// Three of five machines are destroyed. One of the two survivors was away when the last keys were created, so the other
// has the base. A new machine joins in the same restore. All keys that were ever acknowledged still work.
func TestRestoreWhereThreeOfFiveAreLost(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 5)
	publics := map[string]crypto.PublicKey{"early/0": p.CreateKey("early/0"), "early/1": p.CreateKey("early/1")}
	lags, ahead := p.Nodes[3], p.Nodes[4]
	p.Route(nil, "--timeout", proctest.SettleTime.String(), "reshare", "--holder", "node-3", "--holder", "node-4",
		"--holder", "node-5", "--threshold", "2", "--reason", "two are enough")
	p.AwaitAgreement()
	lags.Stop()
	all := p.Nodes
	p.Nodes = slices.DeleteFunc(slices.Clone(all), func(n *proctest.Node) bool { return n == lags })
	publics["late/0"], publics["late/1"] = p.CreateKey("late/0"), p.CreateKey("late/1")
	p.AwaitAgreement()
	for _, n := range all[:3] {
		n.Destroy()
	}
	p.Nodes = []*proctest.Node{ahead, lags}
	awaitLostLeader(p, ahead)
	fresh := p.Add("node-6")
	fresh.AwaitUnsealed()
	args := []string{p.Prepare(fresh, p.Path("alice.person")), "--lost", "node-1,node-2,node-3"}

	wantRestoreRefusal(p, 1, "do not respond: node-4", append(args, "--yes")...)
	ahead.Stop()
	lags.Start()
	awaitLostLeader(p, lags)
	wantRestoreRefusal(p, 1, "do not respond: node-5", append(args, "--yes")...)
	ahead.Start()
	awaitLostLeader(p, ahead)
	p.Restore(args...)
	p.Nodes = append(p.Nodes, fresh)
	p.AwaitReady()
	status, _, err := p.Client(lags).Status(t.Context())
	if err != nil || status.Cluster.Incarnation < 2 || len(status.Members) != 3 || len(status.DKEK.Holders) != 3 {
		t.Errorf("%+v with %d holders: %v", status.Cluster, len(status.DKEK.Holders), err)
	}

	publics["after"] = p.CreateKey("after")
	p.AwaitAgreement()
	p.Nodectl(nil, "--timeout", proctest.SettleTime.String(), "dkek", "drill", "--node", fresh.Name, "--sample", "100")
	for _, n := range p.Nodes { // each uses its own device, while the others are paused
		others := slices.DeleteFunc(slices.Clone(p.Nodes), func(other *proctest.Node) bool { return other == n })
		for _, other := range others {
			other.Pause()
		}
		for name, public := range publics {
			p.AwaitSignature(n, name, public)
		}
		for _, other := range others {
			other.Resume()
		}
	}
}
