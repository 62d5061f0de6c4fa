//go:build pkcs11 && linux

package smartcard_test

import (
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	clusterdkek "github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A card's DKEK can be imported into a cluster from the share files of sc-hsm-tool, and be
// exported to files that sc-hsm-tool can import into a card. The check value stays the same,
// and a key that was wrapped before can be unwrapped.
func TestOpenSCAndAClusterHaveOneDKEK(t *testing.T) {
	f := newFixture(t)
	f.plug(f.path("card"))
	initialise := func() {
		f.run("sc-hsm-tool", "--initialize", "--so-pin", soPIN, "--pin", pin, "--dkek-shares", "2")
	}
	initialise()
	f.run("sc-hsm-tool", "--create-dkek-share", f.path("theirs.pbe"), "--password", "of the tool")
	content, err := os.ReadFile(f.path("theirs.pbe"))
	must(t, err)
	theirs, err := keyblob.OpenShare(t.Context(), text("of the tool"), content, nil)
	must(t, err)
	typed := []*clusterdkek.Secret{theirs, secret.Random(keyblob.DKEKSize)}
	for _, share := range typed {
		f.enter(share)
	}
	kcv := f.checkValue()
	f.pkcs11("--keypairgen", "--key-type", "EC:secp256r1", "--id", "10", "--label", "of the card")
	f.run("sc-hsm-tool", "--wrap-key", f.path("wrapped.bin"), "--key-reference", "1", "--pin", pin)

	c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
	parts := []node.ImportPart{{Node: c.Members[0].ID(), Files: 1}, {Node: c.Members[1].ID(), Files: 1}}
	ceremony, err := c.Leader().OpenImport(t.Context(), parts, kcv, node.CeremonyOptions{})
	must(t, err)
	c.Approve(ceremony.ID, 1)
	for i, m := range c.Members[:2] {
		soon(c, func() error { _, err := m.EnterShares(t.Context(), typed[i:i+1]); return err })
	}
	c.Done(ceremony.ID)

	ceremony, err = c.Leader().OpenExport(t.Context(), node.CeremonyOptions{})
	must(t, err)
	c.Approve(ceremony.ID, 1)
	initialise()
	for i, id := range ceremony.Terms.Quorum {
		m := c.Members[slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m.ID() == id })]
		password := fmt.Sprintf("of holder %d", i)
		key := secret.Random(keyblob.ShareKeySize)
		if i == 0 { // only this file is opened with its password, which takes seconds
			key, err = keyblob.NewShareKey(t.Context(), text(password), nil)
			must(t, err)
		}
		var file []byte
		soon(c, func() (err error) {
			_, file, err = m.ExportShare(t.Context(), key)
			return err
		})
		if i > 0 {
			share, err := keyblob.OpenShareWith(key, file)
			must(t, err)
			f.enter(share)
			continue
		}
		must(t, os.WriteFile(f.path(m.Name), file, 0o600))
		f.run("sc-hsm-tool", "--import-dkek-share", f.path(m.Name), "--password", password)
	}
	if again := f.checkValue(); again != kcv {
		t.Errorf("the card has the check value %v, not %v", again, kcv)
	}
	f.run("sc-hsm-tool", "--unwrap-key", f.path("wrapped.bin"), "--key-reference", "7", "--pin", pin)
	f.has(f.pkcs11("--list-objects", "--type", "privkey"), "of the card")
}

// enter gives the card a DKEK share in the clear.
func (f *fixture) enter(share *clusterdkek.Secret) {
	f.t.Helper()
	share.With(func(p []byte) { f.run("opensc-tool", "-s", "8052000020"+hex.EncodeToString(p)+"00") })
}

// checkValue reads the card's check value, which needs a login.
func (f *fixture) checkValue() (kcv clusterdkek.KCV) {
	f.t.Helper()
	out := f.run("opensc-tool", "-s", hex.EncodeToString(verifyPIN(pin)), "-s", "8052000000")
	_, answer, _ := strings.Cut(out[strings.LastIndex(out, "Received"):], "\n")
	raw, err := hex.DecodeString(strings.Join(strings.Fields(answer)[:10], ""))
	if err != nil || raw[1] != 0 {
		f.t.Fatalf("no check value: %v\n%s", err, out)
	}
	return clusterdkek.KCV(raw[2:])
}

// soon repeats an operation that a node refuses until it knows of an approval.
func soon(c *nodetest.Cluster, do func() error) {
	c.T.Helper()
	c.Eventually("the approval is known", func() bool {
		err := do()
		if err != nil && !errors.Is(err, fsm.WrongState) {
			c.T.Fatal(err)
		}
		return err == nil
	})
}
