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
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// PutForeignObject unwraps a blob into a slot of the first member's device, as the device's owner would.
func (f *Fixture) PutForeignObject(slot hsm.Slot, keyType hsm.KeyType, blob []byte) {
	f.T.Helper()
	device, _ := f.SpareSlot()
	if _, err := device.Unwrap(f.T.Context(), slot, blob,
		hsm.Attributes{Label: "owner", Tag: []byte("owner's ID"), Type: keyType}); err != nil {
		f.T.Fatal(err)
	}
}

// RestartReady restarts a member, and waits until its device can be used.
func (f *Fixture) RestartReady(m *nodetest.Member) {
	f.T.Helper()
	m.Restart()
	f.Leader()
	f.AwaitDevice(m)
}

// Destroy deletes a key and waits until all devices have confirmed it.
func (f *Fixture) Destroy(m *nodetest.Member, name string) {
	f.T.Helper()
	if err := DeleteAfter(f.T.Context(), m.Node, name, time.Millisecond); err != nil {
		f.T.Fatal(err)
	}
	f.Eventually(name+" is destroyed", func() bool {
		key, _ := m.View().Key(name)
		version, ok := m.View().Version(key.ID, 1)
		return ok && version.State == fsm.Destroyed
	})
}

// OpenExport opens the export of a key and waits until every member knows it.
func (f *Fixture) OpenExport(m *nodetest.Member, ref string) fsm.CeremonyID {
	f.T.Helper()
	opened, err := OpenKeyExport(f.T.Context(), m.Node, ref,
		node.CeremonyOptions{Purpose: "moves", Expires: 10 * time.Minute})
	if err != nil {
		f.T.Fatalf("open the export of %s: %v", ref, err)
	}
	return opened.ID
}

// CheckUnwrap checks, in a device that has the DKEK, that the blob of a file is this key.
func (f *Fixture) CheckUnwrap(file []byte, want *node.Key) {
	f.T.Helper()
	ctx := f.T.Context()
	device, slot := f.SpareSlot()
	key, err := keyfile.Read(file)
	if err != nil {
		f.T.Fatal(err)
	}
	object, err := device.Unwrap(ctx, slot, key.Blob, hsm.Attributes{Type: key.Type})
	if err != nil {
		f.T.Fatal(err)
	}
	defer device.Delete(ctx, slot)
	same := func(public crypto.PublicKey) bool {
		if want.Public() == nil {
			return public == nil
		}
		return want.Public().(interface{ Equal(crypto.PublicKey) bool }).Equal(public)
	}
	if object.Type != hsm.KeyType(want.Type()) || key.Type != hsm.KeyType(want.Type()) || !same(object.Public) ||
		!same(key.Public) {
		f.T.Errorf("%s: the file says %s, and holds %s", want.Name(), key.Type, object.Type)
	}
	// An export has the name of its version, or else the label that the key arrived with.
	if strings.HasPrefix(key.Label, want.Name()+"@") {
		return
	}
	info, err := f.Leader().Client().KeyShow(ctx, api.KeyQuery{Key: want.Name()})
	if err != nil {
		f.T.Fatal(err)
	}
	if original, ok := info.Labels["pkcs11.label"]; !ok || key.Label != original {
		f.T.Errorf("label %q", key.Label)
	}
}

// SpareSlot returns the first member's device, logged in, and its last slot, which no
// node has reserved.
func (f *Fixture) SpareSlot() (hsm.Device, hsm.Slot) {
	f.T.Helper()
	f.Objects(f.Members[0]) // logs in
	device := f.Members[0].Device.Unwrapped()
	info, err := device.Info(f.T.Context())
	if err != nil {
		f.T.Fatal(err)
	}
	return device, hsm.Slot(info.Slots)
}

// KeyOfExistingCard makes and wraps a key outside the cluster, in a device that has the cluster's
// DKEK, and deletes it there. The file is in the format of sc-hsm-tool.
func (f *Fixture) KeyOfExistingCard(keyType hsm.KeyType) (file []byte, public crypto.PublicKey) {
	f.T.Helper()
	ctx := f.T.Context()
	device, slot := f.SpareSlot()
	object, err := device.Generate(ctx, slot, keyType, hsm.Attributes{})
	if err != nil {
		f.T.Fatal(err)
	}
	blob, err := device.Wrap(ctx, slot, "")
	if err != nil {
		f.T.Fatal(err)
	}
	file = blob
	if keyType != hsm.Ed25519 {
		options := hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256}
		if keyType.Family() == hsm.FamilyRSA {
			options.Scheme = hsm.PKCS1v15
		}
		key := keyfile.Key{Blob: blob, Type: keyType, Public: object.Public, Label: "estate"}
		if file, err = keyfile.Write(key, func(digest []byte) ([]byte, error) {
			return device.Sign(ctx, slot, digest, options)
		}); err != nil {
			f.T.Fatal(err)
		}
	}
	if err := device.Delete(ctx, slot); err != nil {
		f.T.Fatal(err)
	}
	return file, object.Public
}

// ImportSpec returns the request to import a file under a name.
func ImportSpec(name string, file []byte) api.KeyImportRequest {
	return api.KeyImportRequest{Name: name, File: file}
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
