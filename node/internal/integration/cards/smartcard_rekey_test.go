//go:build pkcs11 && linux

package cards_test

import (
	"crypto"
	"crypto/sha256"
	"errors"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testopensc"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A card that left before a rekey unwraps the keys of its time, and none afterwards. A card with the new DKEK unwraps all.
func TestOpenSCAfterARekey(t *testing.T) {
	f := testopensc.Start(t)
	f.Plug(f.Path("card"))
	c := nodetest.Start(t, 1)
	m, ctx := c.Members[0], t.Context()
	run := func(opened *node.CeremonyInfo, err error) {
		t.Helper()
		clustertest.Must(t, err)
		c.Approve(opened.ID, 1)
		c.Done(opened.ID)
	}
	fillCard := func() {
		opened, err := clustertest.CeremoniesOf(m.Node).OpenDKEKExport(ctx, node.CeremonyOptions{})
		clustertest.Must(t, err)
		c.Approve(opened.ID, 1)
		key := secret.Random(keyblob.ShareKeySize)
		_, file, err := clustertest.CeremoniesOf(m.Node).ExportShare(ctx, clustertest.Self(m.Node), key)
		clustertest.Must(t, err)
		clustertest.Must(t, clustertest.CeremoniesOf(m.Node).RecordFileWritten(ctx, opened.ID, "", sha256.Sum256(file)))
		share, err := keyblob.OpenShareWith(key, file)
		clustertest.Must(t, err)
		f.Run("sc-hsm-tool", "--initialize", "--so-pin", testopensc.SOPIN, "--pin", testopensc.PIN, "--dkek-shares", "1")
		enterShare(f, share)
	}
	create := func(name string) {
		c.Eventually(name+" is made", func() bool {
			_, err := m.CreateKey(ctx, node.KeySpec{Name: name, Type: hsm.ECDSAP256})
			return err == nil
		})
	}
	reference := 0
	unwraps := func(name string) bool {
		key, _ := m.View().Key(name)
		v, _ := m.View().Version(key.ID, 1)
		signer, err := m.Key(ctx, name)
		clustertest.Must(t, err)
		file, err := keyfile.Write(keyfile.Key{Blob: v.Material.Blob, Type: key.Type, Public: signer.Public(), Label: name},
			func(digest []byte) ([]byte, error) { return signer.WithContext(ctx).Sign(nil, digest, crypto.SHA256) })
		clustertest.Must(t, errors.Join(err, os.WriteFile(f.Path("wrapped"), file, 0o600)))
		reference++
		out, _ := f.Try("sc-hsm-tool", "--unwrap-key", f.Path("wrapped"), "--key-reference", strconv.Itoa(reference), "--pin", testopensc.PIN)
		return strings.Contains(out, "Key successfully imported")
	}
	create("old")
	fillCard()
	if !unwraps("old") {
		t.Fatal("the card does not unwrap a key of its time")
	}
	run(clustertest.CeremoniesOf(m.Node).OpenRekey(ctx, node.CeremonyOptions{}))
	run(clustertest.CeremoniesOf(m.Node).OpenRewrap(ctx, m.ID(), m.ID(), node.CeremonyOptions{}))
	run(clustertest.CeremoniesOf(m.Node).OpenProvision(ctx, node.CeremonyOptions{}))
	create("new")
	if unwraps("old") || unwraps("new") {
		t.Error("the card with the former DKEK unwraps a key")
	}
	fillCard()
	if !unwraps("old") || !unwraps("new") {
		t.Error("the card with the new DKEK does not unwrap both keys")
	}
}
