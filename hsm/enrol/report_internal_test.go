package enrol

import (
	"errors"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
)

func TestReportKeepsCodesAndNoNames(t *testing.T) {
	for text, want := range map[string]string{
		"hsm: wrap: smartcard-hsm PRIVATE1: device is full: the card answered with status 6A84": "device is full, status 6A84",
		"pcsc: transmit Nitrokey HSM (PRIVATE2) 00 00: the card was pulled (80100069)":          "(80100069)",
		`token "CKR_PRIVATE": pkcs11: 0x69: CKR_KEY_NOT_WRAPPABLE`:                              "CKR_KEY_NOT_WRAPPABLE",
		"pkcs11 PRIVATE3: the token ignores CKA_SENSITIVE":                                      "CKA_SENSITIVE",
		"open /home/PRIVATE/pin: permission denied":                                             "text omitted",
	} {
		r := Report{
			Info: hsm.Info{Kind: "pkcs11", Serial: "PRIVATE3", Label: "PRIVATE label", Certificate: []byte("PRIVATE"),
				Model: "Maker PRIVATE3 PRIVATE label PRIVATE0012345 /home/PRIVATE \x1b"},
			Record:  Record{Serial: "PRIVATE3", Results: []Result{{Type: hsm.AES128, Step: Wrapping, Why: text}}},
			Failure: errors.New(text),
		}
		got := string(r.Text())
		if strings.Contains(got, "PRIVATE") || strings.Count(got, want) != 2 || !strings.Contains(got, "Maker ? ? ? ? ?,") {
			t.Errorf("want %q twice, and no name:\n%s", want, got)
		}
	}
}

func TestLimitsOfTheProgramAreNoAnswer(t *testing.T) {
	for want, o := range map[string]outcome{
		"not tried for ecdsa-p256 (this program": newOutcome(hsm.ECDSAP256, 0, cvc.ErrUnsupported),
		"**no** for ecdsa-p192":                  newOutcome(hsm.ECDSAP192, 0, hsm.ErrUnsupported),
		"**no** for ecdsa-p256":                  newOutcome(hsm.ECDSAP256, 0, keyblob.ErrUnsupported),
	} {
		if got := summarise([]outcome{o}); !strings.HasPrefix(got, want) {
			t.Errorf("want %q: %s", want, got)
		}
	}
}
