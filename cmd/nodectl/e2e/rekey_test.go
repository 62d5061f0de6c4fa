package e2e

import (
	"cmp"
	"context"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testage"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/node/api"
)

// The DKEK is replaced under load, and a node is killed halfway. Afterwards the share files from before open no key of a new backup.
func TestRekey(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	public := p.CreateKey("old")
	p.CreateKey("gone")
	former := keysOfFiles(p, exportDKEK(p, p.Nodes[0], p.Nodes[1]))
	l := proctest.NewLedger(t)
	l.Pause = upgradePause
	stop := p.Load(proctest.Seed(t), l, upgradeClients, nil)
	l.AwaitProgress(p)
	before, after := p.Path("before-rekey-"+dkekStatus(p).KCV+".backup"), p.Path("after.backup")
	says := func(said string, want ...string) {
		t.Helper()
		for _, text := range want {
			if !strings.Contains(said, text) {
				t.Errorf("it does not say %q:\n%s", text, said)
			}
		}
	}
	change := func(args ...string) []string {
		return append([]string{"cluster", "change", "--dir", p.Path("")}, args...)
	}
	rekey := slices.Clip(change(append(newEscrowFlags(t), "--rekey")...))
	says(p.Nodectl(nil, append(rekey, "--dry-run")...), "node-1 and node-2", "generate a new DKEK")
	says(p.MustFail(1, change("--rekey", "--yes")...), "needs an escrow")
	says(p.MustFail(2, rekey...), "is replaced", "--yes")

	// Release 0.8.0 could stop here, with single ceremonies and without a new escrow.
	p.Nodectl(nil, "cluster", "backup", "--out", before)
	approveRekeyStep(p, api.RekeyDeal)
	awaitShown(p, "step 2 of 5", "dkek", "status")
	approveRekeyStep(p, api.RekeyRewrap)
	awaitShown(p, "step 3 of 5 is due: refill", "cluster", "status")
	code, out, said := p.Try(nil, change("--rekey", "--dry-run")...)
	if says(out, "obstacle", "stops before step 3"); code != 1 {
		t.Errorf("the dry run without an escrow: exit %d: %s", code, said)
	}
	says(p.MustFail(1, change("--retire", "--yes")...), "the rekey is unfinished")
	p.Nodectl(nil, "device", "replace", "--node", "node-1", "--reason", "by hand", "--wait")
	p.Eventually("the refilled node makes a key", func(context.Context) error {
		code, _, said := p.Try(nil, "key", "create", "alone", "--type", "ecdsa-p256", "--copies", "1")
		if code != 0 {
			return errors.New(said)
		}
		says(said, "only the device of node-1 can hold alone@1 until the rekey has reprovisioned node-2, node-3")
		return nil
	})
	p.Nodes[2].Kill()
	p.Eventually("the dead node is an obstacle", func(context.Context) error {
		if _, out, said := p.Try(nil, append(rekey, "--dry-run")...); !strings.Contains(out, "former DKEK are not responding: node-3") {
			return errors.New(out + said)
		}
		return nil
	})
	p.Nodes[2].Start()
	p.AwaitReady()
	p.Eventually("the rekey goes on", func(context.Context) error {
		if code, _, said := p.Try(nil, append(rekey, "--yes", "--retries", "3")...); code != 0 {
			return errors.New(said)
		}
		return nil
	})
	says(p.MustFail(1, append(rekey, "--reason", "again", "--yes")...), "is not retired yet", "cluster change --retire")
	l.AwaitProgress(p)
	stop()
	p.CreateKey("young")
	if older := p.Nodectl(nil, "key", "list", "--older"); !strings.Contains(older, "old ") || strings.Contains(older, "young") {
		t.Errorf("older than the DKEK:\n%s", older)
	}
	p.Nodectl(nil, "key", "delete", "gone", "--after", "0s", "--yes")
	awaitShown(p, "destroyed", "key", "show", "gone")
	code, _, said = p.Try(nil, change("--retire", "--yes")...)
	if says(said, "will become unrecoverable", "gone@1"); code != 0 {
		t.Fatalf("exit %d: %s", code, said)
	}
	awaitShown(p, "copies of data directories", "dkek", "status")
	p.Nodectl(nil, "cluster", "backup", "--out", after)

	if opened(t, former, before) == 0 || opened(t, former, after) != 0 {
		t.Errorf("the former DKEK opens %d keys from before, and %d from after", opened(t, former, before), opened(t, former, after))
	}
	p.ReplaceDevice(p.Nodes[0])
	p.AwaitSignature(p.Nodes[0], "old", public)
	l.CheckStates(p)
	l.EnableAll(p)
	l.Compare(p.AwaitAgreement())
	l.CheckKeysUsable(p)
	for _, n := range p.Nodes {
		n.Stop()
	}
	p.CheckSecrets()
}

// Lists and reviews say which step of a rekey a single ceremony is.
func TestTheCeremoniesOfARekeyAreDescribed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	p.CreateKey("early")
	deal := openRekeyStep(p, api.RekeyDeal)
	if list := p.Nodectl(nil, "ceremony", "list"); !strings.Contains(list, "replace the DKEK") {
		t.Errorf("the list:\n%s", list)
	}
	p.Nodectl(nil, "approve", deal, "--yes")
	awaitShown(p, "step 2 of 5", "dkek", "status")
	approveRekeyStep(p, api.RekeyRewrap)
	awaitShown(p, "step 3 of 5", "dkek", "status")
	refill, err := p.Client().DeviceReplace(t.Context(), api.ReplaceRequest{Node: "node-1"})
	if err != nil {
		t.Fatal(err)
	}
	if review := p.Nodectl(nil, "ceremony", "show", refill.ID); !strings.Contains(review, "step 3 of a rekey") {
		t.Errorf("the review of a refill:\n%s", review)
	}
}

// openRekeyStep opens the deal or the rewrap by its route, and returns the ceremony's ID.
func openRekeyStep(p *proctest.Cluster, step string) string {
	p.T.Helper()
	opened, err := p.Client().DKEKRekey(p.T.Context(), api.RekeyRequest{Step: step})
	if err != nil {
		p.T.Fatal(err)
	}
	return opened.ID
}

// approveRekeyStep opens the deal or the rewrap without a plan, and approves it.
func approveRekeyStep(p *proctest.Cluster, step string) {
	p.T.Helper()
	p.Nodectl(nil, "approve", openRekeyStep(p, step), "--yes")
}

// newEscrowFlags returns the flags that name two people, who are not operators, for the escrow of a new DKEK.
func newEscrowFlags(t testing.TB) (flags []string) {
	for _, name := range []string{"yann", "zoe"} {
		key, err := testage.GenerateIdentity()
		if err != nil {
			t.Fatal(err)
		}
		flags = append(flags, "--person", name+"="+key.Recipient().String())
	}
	return flags
}

// awaitShown waits until a command prints a text.
func awaitShown(p *proctest.Cluster, text string, args ...string) {
	p.T.Helper()
	p.Eventually("it shows "+text, func(context.Context) error {
		if shown := p.Nodectl(nil, args...); !strings.Contains(shown, text) {
			return errors.New(shown)
		}
		return nil
	})
}

// keysOfFiles puts a DKEK together from its share files. It must not be found anywhere at the end.
func keysOfFiles(p *proctest.Cluster, files []typedFile) *keyblob.Keys {
	t := p.T.(*testing.T)
	var shares []*dkek.Secret
	for _, f := range files {
		content, err := os.ReadFile(f.name)
		if err != nil {
			t.Fatal(err)
		}
		share, err := keyblob.OpenShare(t.Context(), fileContent(t, f.password), content, nil)
		if err != nil {
			t.Fatal(err)
		}
		shares = append(shares, share)
	}
	whole, err := dkek.CombineXORShares(shares)
	if err != nil {
		t.Fatal(err)
	}
	addSecret(p, "DKEK", whole)
	keys, err := keyblob.NewKeys(whole)
	if err != nil {
		t.Fatal(err)
	}
	return keys
}

// opened counts the blobs in a backup that a DKEK unwraps, whatever check value they have.
func opened(t *testing.T, keys *keyblob.Keys, backup string) (count int) {
	kcv := keys.KCV()
	scanBackup(t, backup, func(v *fsm.Version) {
		for _, blob := range [][]byte{v.Material.Blob, cmp.Or(v.Former, &fsm.FormerBlob{}).Blob} {
			copy(blob, kcv[:])
			if _, err := keys.Unwrap(blob); err == nil {
				count++
			}
		}
	})
	return count
}

func scanBackup(t *testing.T, path string, each func(*fsm.Version)) {
	file, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if _, err := fsm.ScanBackup(file, func(*fsm.Key) {}, each); err != nil {
		t.Fatal(err)
	}
}

// rekeyAndRetire takes a cluster through all steps.
func rekeyAndRetire(p *proctest.Cluster) {
	p.T.Helper()
	dir := p.T.TempDir()
	p.Nodectl(nil, append([]string{"cluster", "change", "--rekey", "--yes", "--dir", dir}, newEscrowFlags(p.T)...)...)
	p.Nodectl(nil, "cluster", "change", "--retire", "--yes", "--dir", dir)
}
