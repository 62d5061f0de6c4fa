package keybackup

import (
	"encoding/hex"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyfile"
	"github.com/keycustodian/keycustodian/node/api"
)

// Somebody who forges a backup can give a key's name to another key's blob. The key in the blob
// is then not the one whose public key the backup names, and others have.
func TestABackupThatSwapsKeys(t *testing.T) {
	said := &fsm.Version{N: 1, State: fsm.Enabled, Material: fsm.Material{Public: []byte("this one")}}
	if err := checkMatchesBackup(said, api.KeyVersion{Number: 1, Public: []byte("another")}); err == nil ||
		!strings.Contains(err.Error(), "does not match its public key in the backup") {
		t.Errorf("another key: %v", err)
	}
	if err := checkMatchesBackup(said, api.KeyVersion{Number: 1, Public: []byte("this one")}); err != nil {
		t.Errorf("the same key: %v", err)
	}
}

// A card cannot see the type of an AES key in its blob. Another node may refuse a bare blob
// whose type was only given with --type, so the file for the import says the type.
func TestABackupSaysWhichAESKeyItHas(t *testing.T) {
	long, _ := hex.DecodeString("01020304050607080F00086086480165030401" + "000000000000" + strings.Repeat("11", 64)) // the size for 192 and for 256 bits
	for _, keyType := range []hsm.KeyType{hsm.AES192, hsm.AES256} {
		q, err := newImportRequest(&fsm.Key{Name: "k", Type: keyType}, &fsm.Version{N: 1}, long, true)
		if err != nil {
			t.Fatal(err)
		}
		if read, err := keyfile.Read(q.File); err != nil || read.Type != keyType {
			t.Errorf("%s: %+v, %v", keyType, read, err)
		}
	}
}

func TestHomesAreCountedByTheKindAfterTheImport(t *testing.T) {
	device := func(node string, kinds ...string) api.Device {
		return api.Device{Node: node, Types: []string{"aes-256"}, BlobKinds: kinds}
	}
	status := api.Status{Devices: []api.Device{
		device("soft", hsm.BlobSmartCardHSM, hsm.BlobPKCS11), device("card", hsm.BlobSmartCardHSM),
		device("token", hsm.BlobPKCS11), device("other token", hsm.BlobPKCS11),
	}}
	for node, want := range map[string]int{"soft": 3, "card": 2, "token": 3} {
		status.Node.ID = node
		if got := countEligibleDevices(&status, "aes-256", hsm.BlobSmartCardHSM); got != want {
			t.Errorf("at %s: %d, want %d", node, got, want)
		}
	}
}
