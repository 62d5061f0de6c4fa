package pkcs11

import (
	"fmt"
	"testing"
)

func TestImpossibleUsagesAreIgnored(t *testing.T) {
	sign, noSign := attribute{ckaSign, truth(true)}, attribute{ckaSign, truth(false)}
	decrypt, derive := attribute{ckaDecrypt, truth(true)}, attribute{ckaDerive, truth(true)}
	for _, test := range []struct {
		kind    keyType
		private template
		want    string
	}{
		{ckkEC, template{sign, decrypt, {ckaUnwrap, truth(true)}}, "[sign verify]"}, // XCA
		{ckkRSA, template{sign, decrypt, derive}, "[sign verify decrypt encrypt]"},
		{ckkEC, template{decrypt}, "[]"},
		{ckkEC, template{noSign, decrypt, derive}, "[derive]"},
		{ckkEC, template{noSign, decrypt}, "[decrypt encrypt]"}, // not the default, which signs
	} {
		if got := fmt.Sprint(usage(test.kind, test.private)); got != test.want {
			t.Errorf("%+v: got %s", test, got)
		}
	}
}
