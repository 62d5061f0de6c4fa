package e2e

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"os"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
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
	before, after := p.Path("before.backup"), p.Path("after.backup")
	says := func(said string, want ...string) {
		t.Helper()
		for _, text := range want {
			if !strings.Contains(said, text) {
				t.Errorf("it does not say %q:\n%s", text, said)
			}
		}
	}
	says(p.Nodectl(nil, "dkek", "rekey"), "none")
	says(p.Nodectl(nil, "dkek", "rekey", "--check"), "node-1 and node-2", "obstacles", "none")
	says(p.MustFail(2, "dkek", "rekey", "--before", before), "stops before step 3", "cannot be undone", "--yes")
	says(p.MustFail(1, "dkek", "rekey", "--before", before, "--yes"), "step 2 of 5", "--without-escrow")
	says(p.Nodectl(nil, "cluster", "status"), "step 3 of 5 is due: refill", "former DKEK")
	p.MustFail(1, "dkek", "rekey", "--check")
	says(p.Nodectl(nil, "dkek", "rekey", "--check", "--without-escrow"), "none")
	says(p.MustFail(1, "dkek", "reshare", "--retire", "--before", before, "--backup", after, "--yes"), "still needed")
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
	p.Eventually("the others are refilled", func(context.Context) error {
		if _, _, said := p.Try(nil, "dkek", "rekey", "--without-escrow"); !strings.Contains(said, "former DKEK are not responding: node-3") {
			return errors.New(said)
		}
		return nil
	})
	p.Nodes[2].Start()
	p.AwaitReady()
	p.Eventually("the rekey goes on", func(context.Context) error {
		if _, out, said := p.Try(nil, "dkek", "rekey", "--before", before, "--without-escrow"); !strings.Contains(out, "step 5 of 5 is due") {
			return errors.New(said)
		}
		return nil
	})
	says(p.MustFail(1, "dkek", "rekey", "--before", p.Path("again"), "--yes"), "no new rekey was started")
	says(p.MustFail(1, "dkek", "rekey", "--before", before, "--yes"), "no new rekey was started", "first retire")
	l.AwaitProgress(p)
	stop()
	p.CreateKey("young")
	if older := p.Nodectl(nil, "key", "list", "--older"); !strings.Contains(older, "old ") || strings.Contains(older, "young") {
		t.Errorf("older than the DKEK:\n%s", older)
	}
	p.Nodectl(nil, "key", "delete", "gone", "--after", "0s", "--yes")
	awaitShown(p, "destroyed", "key", "show", "gone")
	says(p.MustFail(1, "dkek", "reshare", "--retire", "--before", before, "--backup", before, "--yes"), "before the rekey deleted the old wrapped keys")
	code, _, said := p.Try(nil, "dkek", "reshare", "--retire", "--before", before, "--backup", after, "--yes")
	if says(said, "will become unrecoverable", "gone@1"); code != 0 {
		t.Fatalf("exit %d: %s", code, said)
	}
	says(p.Nodectl(nil, "dkek", "status"), "done", "copies of data directories")
	says(p.MustFail(1, "dkek", "rekey", "--before", before, "--yes"), "already exists")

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

// Each step waits for a second operator. Lists say what is asked for, and a key that is made meanwhile gets into a backup.
func TestRekeyWithTwoOperators(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 3)
	p.CreateKey("early")
	p.Nodectl(nil, "key", "rotate", "early")
	bob, before := p.Path("bob.pem"), p.Path("before")
	p.Nodectl(nil, "person", "new", "bob", "--dir", p.Dir, "--no-passphrase")
	p.Nodectl(nil, "operator", "add", p.Path("bob.person"), "--approvals", "2")
	p.Nodectl(nil, "cluster", "refresh")
	rekey := func(ceremonies int, args ...string) (now api.Rekey) {
		t.Helper()
		out := p.Nodectl(nil, append([]string{"dkek", "rekey", "--before", before, "--yes", "--no-wait", "-o", "json"}, args...)...)
		if err := json.Unmarshal([]byte(out), &now); err != nil || len(now.Ceremonies) != ceremonies {
			t.Fatalf("%v: %s", err, out)
		}
		return now
	}
	deal := rekey(1).Ceremonies[0]
	if list := p.Nodectl(nil, "ceremony", "list"); !strings.Contains(list, "replace the DKEK") {
		t.Errorf("the list:\n%s", list)
	}
	p.Nodectl(nil, "key", "rotate", "early") // the numbers of keys and of live versions stay the same
	p.Nodectl(nil, "key", "delete", "early@1", "--after", "0s", "--yes")
	awaitShown(p, "destroyed", "key", "show", "early")
	p.Nodectl(nil, "--key", bob, "approve", deal, "--yes")
	awaitShown(p, "step 2 of 5", "dkek", "status")
	if said := p.MustFail(1, "dkek", "rekey", "--before", before+"/below", "--yes", "--no-wait"); !strings.Contains(said, "not a directory") {
		t.Errorf("a backup below a file: %s", said)
	}
	rewrap := rekey(1, "--writer", "node-3", "--checker", "node-2").Ceremonies[0]
	if said := p.MustFail(1, "dkek", "rekey", "--writer", "node-1", "--no-wait"); !strings.Contains(said, "its writer is not node-1") {
		t.Errorf("another writer: %s", said)
	}
	for path, want := range map[string]uint64{before: 2, before + ".2": 3} {
		var newest uint64
		scanBackup(t, path, func(v *fsm.Version) { newest = max(newest, v.N) })
		if newest != want {
			t.Errorf("%s has versions up to %d", path, newest)
		}
	}
	p.Nodectl(nil, "--key", bob, "approve", rewrap, "--yes")
	awaitShown(p, "step 3 of 5", "dkek", "status")
	if review := p.Nodectl(nil, "ceremony", "show", rekey(3).Ceremonies[0]); !strings.Contains(review, "step 3 of a rekey") {
		t.Errorf("the review of a refill:\n%s", review)
	}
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
	before := p.Path("before-rekey.backup")
	p.Nodectl(nil, "dkek", "rekey", "--before", before, "--without-escrow", "--yes")
	p.Nodectl(nil, "dkek", "reshare", "--retire", "--before", before, "--backup", p.Path("after-rekey.backup"), "--yes")
}
