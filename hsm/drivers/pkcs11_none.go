//go:build !pkcs11

package drivers

import (
	"context"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
)

func openPKCS11(context.Context, string, *hsm.Secret, openMode) (hsm.Token, error) {
	return hsm.Token{}, ErrNoHardware
}

// Tokens would list the tokens of a PKCS#11 module. This binary was built without drivers for
// hardware, so it returns ErrNoHardware.
func Tokens(context.Context, string) ([]pkcs11.Found, error) { return nil, ErrNoHardware }

func checkPKCS11(string) (map[string]string, error) { return nil, ErrNoHardware }
