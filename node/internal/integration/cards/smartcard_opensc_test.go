//go:build pkcs11 && linux

package cards_test

import (
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testopensc"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A card's DKEK can be imported into a cluster from the share files of sc-hsm-tool, and be
// exported to files that sc-hsm-tool can import into a card. The check value stays the same,
// and a key that was wrapped before can be unwrapped.
func TestOpenSCAndAClusterHaveOneDKEK(t *testing.T) {
	f := testopensc.Start(t)
	f.Plug(f.Path("card"))
	initialise := func() {
		f.Run("sc-hsm-tool", "--initialize", "--so-pin", testopensc.SOPIN, "--pin", testopensc.PIN, "--dkek-shares", "2")
	}
	initialise()
	f.Run("sc-hsm-tool", "--create-dkek-share", f.Path("theirs.pbe"), "--password", "of the tool")
	content, err := os.ReadFile(f.Path("theirs.pbe"))
	clustertest.Must(t, err)
	theirs, err := keyblob.OpenShare(t.Context(), hsm.NewSecret([]byte("of the tool")), content, nil)
	clustertest.Must(t, err)
	typed := []*dkek.Secret{theirs, secret.Random(keyblob.DKEKSize)}
	for _, share := range typed {
		enterShare(f, share)
	}
	kcv := readCheckValue(f)
	f.PKCS11("--keypairgen", "--key-type", "EC:secp256r1", "--id", "10", "--label", "of the card")
	f.Run("sc-hsm-tool", "--wrap-key", f.Path("wrapped.bin"), "--key-reference", "1", "--pin", testopensc.PIN)

	c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true})
	parts := []ceremony.ImportPart{{Node: c.Members[0].ID(), Files: 1}, {Node: c.Members[1].ID(), Files: 1}}
	ceremony, err := clustertest.CeremoniesOf(c.Leader().Node).OpenDKEKImport(t.Context(), parts, kcv, node.CeremonyOptions{})
	clustertest.Must(t, err)
	c.Approve(ceremony.ID, 1)
	for i, m := range c.Members[:2] {
		soon(c, func() error {
			_, err := clustertest.CeremoniesOf(m.Node).EnterShares(t.Context(), typed[i:i+1])
			return err
		})
	}
	c.Done(ceremony.ID)

	ceremony, err = clustertest.CeremoniesOf(c.Leader().Node).OpenDKEKExport(t.Context(), node.CeremonyOptions{})
	clustertest.Must(t, err)
	c.Approve(ceremony.ID, 1)
	initialise()
	for i, id := range ceremony.Terms.Quorum {
		m := c.Members[slices.IndexFunc(c.Members, func(m *nodetest.Member) bool { return m.ID() == id })]
		password := fmt.Sprintf("of holder %d", i)
		key := secret.Random(keyblob.ShareKeySize)
		if i == 0 { // only this file is opened with its password, which takes seconds
			key, err = keyblob.NewShareKey(t.Context(), hsm.NewSecret([]byte(password)), nil)
			clustertest.Must(t, err)
		}
		var file []byte
		soon(c, func() (err error) {
			_, file, err = clustertest.CeremoniesOf(m.Node).ExportShare(t.Context(), clustertest.Self(m.Node), key)
			return err
		})
		if i > 0 {
			share, err := keyblob.OpenShareWith(key, file)
			clustertest.Must(t, err)
			enterShare(f, share)
			continue
		}
		clustertest.Must(t, os.WriteFile(f.Path(m.Name), file, 0o600))
		f.Run("sc-hsm-tool", "--import-dkek-share", f.Path(m.Name), "--password", password)
	}
	if again := readCheckValue(f); again != kcv {
		t.Errorf("the card has the check value %v, not %v", again, kcv)
	}
	f.Run("sc-hsm-tool", "--unwrap-key", f.Path("wrapped.bin"), "--key-reference", "7", "--pin", testopensc.PIN)
	f.Want(f.PKCS11("--list-objects", "--type", "privkey"), "of the card")
}

// enterShare gives the card a DKEK share in the clear.
func enterShare(f *testopensc.Tools, share *dkek.Secret) {
	f.T.Helper()
	share.With(func(p []byte) { f.Run("opensc-tool", "-s", "8052000020"+hex.EncodeToString(p)+"00") })
}

// readCheckValue reads the card's check value, which needs a login.
func readCheckValue(f *testopensc.Tools) (kcv dkek.KCV) {
	f.T.Helper()
	verifyPIN := fmt.Sprintf("00200081%02x%x", len(testopensc.PIN), testopensc.PIN)
	out := f.Run("opensc-tool", "-s", verifyPIN, "-s", "8052000000")
	_, answer, _ := strings.Cut(out[strings.LastIndex(out, "Received"):], "\n")
	raw, err := hex.DecodeString(strings.Join(strings.Fields(answer)[:10], ""))
	if err != nil || raw[1] != 0 {
		f.T.Fatalf("no check value: %v\n%s", err, out)
	}
	return dkek.KCV(raw[2:])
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
