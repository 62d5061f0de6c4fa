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

// Tokens lists the tokens of a PKCS#11 module. Without the build tag pkcs11, it returns [ErrNoHardware].
func Tokens(context.Context, string) ([]pkcs11.Found, error) { return nil, ErrNoHardware }

func checkPKCS11(string) (map[string]string, error) { return nil, ErrNoHardware }
