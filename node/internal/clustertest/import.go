package clustertest

import (
	"bytes"
	"crypto"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// PutForeignObject unwraps a blob into a slot of the first member's device, as the device's owner would.
func (l *Fixture) PutForeignObject(slot hsm.Slot, keyType hsm.KeyType, blob []byte) {
	l.T.Helper()
	device, _ := l.SpareSlot()
	if _, err := device.Unwrap(l.T.Context(), slot, blob, hsm.Attributes{Label: "owner", Tag: []byte("owner's ID"), Type: keyType}); err != nil {
		l.T.Fatal(err)
	}
}

// RestartReady restarts a member, and waits until its device can be used.
func (l *Fixture) RestartReady(m *nodetest.Member) {
	l.T.Helper()
	m.Restart()
	l.Leader()
	l.Ready(m)
}

// Destroy deletes a key and waits until all devices have confirmed it.
func (l *Fixture) Destroy(m *nodetest.Member, name string) {
	l.T.Helper()
	if err := m.DeleteKey(l.T.Context(), name, time.Millisecond); err != nil {
		l.T.Fatal(err)
	}
	l.Eventually(name+" is destroyed", func() bool {
		key, _ := m.View().Key(name)
		version, ok := m.View().Version(key.ID, 1)
		return ok && version.State == fsm.Destroyed
	})
}

// OpenExport opens the export of a key and waits until every member knows it.
func (l *Fixture) OpenExport(m *nodetest.Member, ref string) fsm.CeremonyID {
	l.T.Helper()
	opened, err := m.OpenKeyExport(l.T.Context(), ref, node.CeremonyOptions{Purpose: "moves", Expires: 10 * time.Minute})
	if err != nil {
		l.T.Fatalf("open the export of %s: %v", ref, err)
	}
	return opened.ID
}

// Unwraps checks, in a device that has the DKEK, that the blob of a file is this key.
func (l *Fixture) Unwraps(file []byte, want *node.Key) {
	l.T.Helper()
	ctx := l.T.Context()
	device, elsewhere := l.SpareSlot()
	key, err := keyfile.Read(file)
	if err != nil {
		l.T.Fatal(err)
	}
	object, err := device.Unwrap(ctx, elsewhere, key.Blob, hsm.Attributes{Type: key.Type})
	if err != nil {
		l.T.Fatal(err)
	}
	defer device.Delete(ctx, elsewhere)
	same := func(public crypto.PublicKey) bool {
		if want.Public() == nil {
			return public == nil
		}
		return want.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(public)
	}
	if object.Type != want.Type() || key.Type != want.Type() || !same(object.Public) || !same(key.Public) {
		l.T.Errorf("%s: the file says %s, and holds %s", want.Name(), key.Type, object.Type)
	}
	if !strings.HasPrefix(key.Label, want.Name()+"@") {
		l.T.Errorf("label %q", key.Label)
	}
}

// SpareSlot returns the first member's device, logged in, and its last slot, which no
// node has reserved.
func (l *Fixture) SpareSlot() (hsm.Device, hsm.Slot) {
	l.T.Helper()
	l.Objects(l.Members[0]) // logs in
	device := l.Members[0].Device.Unwrapped()
	info, err := device.Info(l.T.Context())
	if err != nil {
		l.T.Fatal(err)
	}
	return device, hsm.Slot(info.Slots)
}

// KeyOfExistingCard makes and wraps a key outside the cluster, in a device that has the cluster's
// DKEK, and deletes it there. The file is in the format of sc-hsm-tool.
func (l *Fixture) KeyOfExistingCard(keyType hsm.KeyType) (file []byte, public crypto.PublicKey) {
	l.T.Helper()
	ctx := l.T.Context()
	device, elsewhere := l.SpareSlot()
	object, err := device.Generate(ctx, elsewhere, keyType, hsm.Attributes{})
	if err != nil {
		l.T.Fatal(err)
	}
	blob, err := device.Wrap(ctx, elsewhere, "")
	if err != nil {
		l.T.Fatal(err)
	}
	file = blob
	if keyType != hsm.Ed25519 {
		options := hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}
		if keyType.Family() == hsm.FamilyRSA {
			options.Scheme = hsm.PKCS1v15
		}
		key := keyfile.Key{Blob: blob, Type: keyType, Public: object.Public, Label: "estate"}
		if file, err = keyfile.Write(key, func(digest []byte) ([]byte, error) { return device.Sign(ctx, elsewhere, digest, options) }); err != nil {
			l.T.Fatal(err)
		}
	}
	if err := device.Delete(ctx, elsewhere); err != nil {
		l.T.Fatal(err)
	}
	return file, object.Public
}

// ImportOf returns the request to import a file under a name.
func ImportOf(name string, file []byte) node.ImportSpec {
	return node.ImportSpec{KeySpec: node.KeySpec{Name: name}, File: file}
}

// BlobOf returns the wrapped key in a file.
func BlobOf(t testing.TB, file []byte) []byte {
	t.Helper()
	key, err := keyfile.Read(file)
	if err != nil {
		t.Fatal(err)
	}
	return key.Blob
}

// CommittedBlob returns a key's blob as every member and every backup has it.
func CommittedBlob(t testing.TB, m *nodetest.Member, name string) []byte {
	t.Helper()
	key, _ := m.View().Key(name)
	version, ok := m.View().Version(key.ID, 1)
	if !ok {
		t.Fatalf("no key %s", name)
	}
	return bytes.Clone(version.Material.Blob)
}
