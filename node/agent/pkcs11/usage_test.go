package pkcs11

import (
	"fmt"
	"testing"
)

func TestImpossibleUsagesAreIgnored(t *testing.T) {
	sign, noSign := attribute{ckaSign, boolean(true)}, attribute{ckaSign, boolean(false)}
	decrypt, derive := attribute{ckaDecrypt, boolean(true)}, attribute{ckaDerive, boolean(true)}
	for _, test := range []struct {
		kind    keyType
		private template
		want    string
	}{
		{ckkEC, template{sign, decrypt, {ckaUnwrap, boolean(true)}}, "[sign verify]"}, // XCA
		{ckkRSA, template{sign, decrypt, derive}, "[sign verify decrypt encrypt]"},
		{ckkEC, template{decrypt}, "[]"},
		{ckkEC, template{noSign, decrypt, derive}, "[derive]"},
		{ckkEC, template{noSign, decrypt}, "[decrypt encrypt]"}, // not the default, which signs
	} {
		if got := fmt.Sprint(requestedUsage(test.kind, test.private)); got != test.want {
			t.Errorf("%+v: got %s", test, got)
		}
	}
}
