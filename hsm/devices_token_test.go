//go:build pkcs11 && linux

package hsm_test

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

func TestDevicesTableWithTokens(t *testing.T) {
	testtier.Programs(t, "softhsm2-util")
	checkDevicesTable(t, kind{"pkcs11, SoftHSM2", openToken})
}

func openToken(t *testing.T) hsm.Device {
	device, err := pkcs11.Open(t.Context(), pkcs11.Options{Module: hsmtest.SoftHSM(t, pin, soPIN, "measured"), Token: "measured"})
	if err != nil {
		t.Fatal(err)
	}
	return ready(t, device)
}
