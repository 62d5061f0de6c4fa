package fsm_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// The state takes the size and the legacy permission from the table of key types, so they are frozen here.
func TestKeyTypesAreThoseOfTheTable(t *testing.T) {
	frozen := map[hsm.KeyType]string{ // command version, bits, legacy
		"rsa-1024": "1 1024 true", "rsa-2048": "1 2048 false", "rsa-3072": "1 3072 false", "rsa-4096": "1 4096 false",
		"ecdsa-p192": "1 192 true", "ecdsa-p224": "1 224 false", "ecdsa-p256": "1 256 false", "ecdsa-p384": "1 384 false", "ecdsa-p521": "1 521 false",
		"ecdsa-brainpoolp256r1": "13 256 false", "ecdsa-brainpoolp384r1": "13 384 false",
		"ecdsa-brainpoolp512r1": "13 512 false", "ecdsa-secp256k1": "13 256 false",
		"ed25519": "1 256 false", "aes-128": "1 128 false", "aes-192": "1 192 false", "aes-256": "1 256 false",
		"hmac-256": "9 256 false", "hmac-384": "9 384 false", "hmac-512": "9 512 false",
		"mldsa-44": "9 10496 false", "mldsa-65": "9 15616 false", "mldsa-87": "9 20736 false",
	}
	for _, row := range keytype.All() {
		keyType := hsm.KeyType(row.Name)
		since, curveOID := fsm.KeyTypeRow(keyType)
		switch got := fmt.Sprint(since, row.Bits, row.Legacy); {
		case since == 0:
			t.Errorf("%s has no row in key_types.go", keyType)
		case since > fsm.CommandVersion || got != frozen[keyType]:
			t.Errorf("%s is %q, listed here as %q: a new type needs a command version that is not released, %d at most",
				keyType, got, frozen[keyType], fsm.CommandVersion)
		case row.Legacy && since > 1:
			t.Errorf("%s: a policy may name every legacy type at every command version, and older builds would refuse this one", keyType)
		case row.Family == keytype.EC && curveOID != string(row.OID):
			t.Errorf("%s has the OID %x, and %x in the table", keyType, curveOID, row.OID)
		}
		delete(frozen, keyType)
	}
	if len(frozen) > 0 {
		t.Errorf("no longer in the table: %v", frozen)
	}
}

// An older build would refuse these commands, and differ.
func TestNoKeyTypeBeforeItsCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	l.createDKEK(1)
	create := l.keyCreate("k")
	fsm.PostponeKeyType(t, create.Type, 2)
	report := func(types ...hsm.KeyType) *fsm.MemberReport {
		return &fsm.MemberReport{Node: a.id, ReadsTo: fsm.CommandVersion, Device: &fsm.Device{Kind: "soft", Serial: a.name + "-device", Types: types}}
	}
	l.refused(fsm.BadRequest, a, a, create)
	l.refused(fsm.BadRequest, a, a, report(create.Type))
	l.refused(fsm.BadRequest, a, a, report(slices.Repeat([]hsm.KeyType{hsm.RSA2048}, len(hsm.KeyTypes()))...))
	l.self(a, &fsm.VersionRaise{Version: 2})
	l.self(a, report(create.Type))
	l.self(a, create)
}
