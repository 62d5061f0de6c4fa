package smartcard_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/keys/keytype/keytypetest"
)

func TestConformanceOnGenericCurves(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	hsmtest.Run(t, suite(smartcard.Options{Types: smartcard.AllTypes()}, []hsm.KeyType{
		hsm.ECDSAP192, hsm.ECDSABrainpoolP256r1, hsm.ECDSABrainpoolP384r1, hsm.ECDSABrainpoolP512r1, hsm.ECDSASecp256k1,
	}))
}

func TestKeysOnGenericCurvesAreAttested(t *testing.T) {
	keytypetest.EachGeneric(t, func(t *testing.T, row keytype.Type) {
		device := ready(t, newCard(t), smartcard.Options{Types: smartcard.AllTypes()})
		made, err := device.Generate(t.Context(), 1, hsm.KeyType(row.Name), hsm.Attributes{})
		must(t, err)
		statement, err := cvc.CheckStatement(made.Attestation.Statement, made.Attestation.Chain)
		if err != nil || !keytype.PublicKeysEqual(statement.Public, made.Public) {
			t.Errorf("the statement is not about the key: %v", err)
		}
	})
}

func TestCardWithoutACurve(t *testing.T) {
	card := newCard(t)
	device := ready(t, card, smartcard.Options{Types: smartcard.AllTypes()})
	card.before = func(command []byte) ([]byte, error) {
		if command[1] == insGenerate {
			return []byte{0x6A, 0x81}, nil
		}
		return nil, nil
	}
	_, err := device.Generate(t.Context(), 1, hsm.ECDSABrainpoolP512r1, hsm.Attributes{})
	wants(t, err, hsm.ErrUnsupported)
	if objects, err := device.List(t.Context()); err != nil || len(objects) != 0 {
		t.Errorf("%v, %v", objects, err)
	}
}
